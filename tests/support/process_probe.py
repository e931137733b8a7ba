"""A script that writes down how it finds its process, and leaves work to its exit. It runs under torchrun too."""

import os
import sys

PRELOADED = sorted({"datasets", "huggingface_hub", "transformers", "torchtitan", "torchao"} & set(sys.modules))
os.environ["OMP_NUM_THREADS"] = "2"
os.environ["TORCH_LOGS"] = "recompiles"
os.environ.setdefault("TORCHINDUCTOR_MAX_AUTOTUNE", "1")

import asyncio  # noqa: E402
import atexit  # noqa: E402
import gzip  # noqa: E402
import json  # noqa: E402
import logging  # noqa: E402
import multiprocessing  # noqa: E402
import signal  # noqa: E402
import subprocess  # noqa: E402
import threading  # noqa: E402
from concurrent.futures import ThreadPoolExecutor  # noqa: E402
from pathlib import Path  # noqa: E402


class Answer:
    """A spawned worker sends it back, as an object of its own main module."""


def answer():
    return Answer()


def sleep_in_child():
    child = multiprocessing.get_context("fork").Process(target=signal.pause)
    child.start()
    child.terminate()
    child.join()
    return child.exitcode


def exit_in_fork():
    if (pid := os.fork()) == 0:
        sys.exit(3)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def ask_worker(method):
    with multiprocessing.get_context(method).Pool(1) as pool:
        return isinstance(pool.apply(answer), Answer)


def view(log):
    import torch
    import torch._inductor.config

    logging.basicConfig(filename=log, format="%(message)s")
    logging.getLogger("script").info("hidden")
    logging.getLogger("script").warning("shown")
    status = subprocess.check_output(["grep", "SigBlk", "/proc/self/status"], text=True)
    return {
        "preloaded": PRELOADED,
        "main thread": threading.current_thread() is threading.main_thread(),
        "handlers": [str(signal.getsignal(number)) for number in (signal.SIGTERM, signal.SIGINT)],
        "blocked in a child": int(status.split()[1], 16),
        "asyncio": asyncio.run(asyncio.sleep(0, "ran")),
        "log": log.read_text(),
        "threads": torch.get_num_threads(),
        "logs recompiles": torch._logging._internal.log_state.is_artifact_enabled("recompiles"),
        "max autotune": torch._inductor.config.max_autotune,
        "launched": torch.distributed.is_torchelastic_launched(),
        "module path": sys.path[0],
        "folder": os.getcwd(),
        "start method": multiprocessing.get_start_method(),
        "breakpoint": sys.breakpointhook is sys.__breakpointhook__,
        "terminated child": sleep_in_child(),
        "fork's exit": exit_in_fork(),
        "workers": [ask_worker(method) for method in ("fork", "spawn", "forkserver")],
    }


def leave_work(out):
    def write_after_the_script(name):
        threading.main_thread().join()
        (out / name).write_text("done")

    threading.Thread(target=write_after_the_script, args=("thread",)).start()
    ThreadPoolExecutor(1).submit((out / "executor").write_text, "done")
    atexit.register((out / "handler").write_text, "done")
    # Not among the script's variables, like a file that a module of its own holds.
    logging.kept = gzip.open(out / "packed", "wt")  # noqa: SIM115
    logging.kept.write("done")
    return (out / "file").open("w")


def main(out):
    import torch

    import elastic_train

    seen = view(out / f"{os.getpid()}.log")
    signal.signal(signal.SIGTERM, lambda *_: ((out / "terminated").touch(), sys.exit(1)))
    helper = subprocess.Popen(["sleep", "600"], process_group=0)
    (out / f"{os.getpid()}.json").write_text(json.dumps({"view": seen, "helper": helper.pid, "hash": hash("text")}))
    model = torch.nn.Linear(2, 1)
    with elastic_train.join(model, torch.optim.SGD(model.parameters(), lr=0.1), steps=2) as run:
        for batch in run.batches(torch.ones(8, 2), batch_size=2):
            loss = model(batch).sum()
            loss.backward()
            run.step(loss)
            if run.step_number == 5 and run.is_first and not (out / "terminated").exists():
                os.kill(os.getpid(), signal.SIGTERM)
    return leave_work(out)


if __name__ == "__main__":
    results = main(Path(sys.argv[1]))
    results.write("done")
