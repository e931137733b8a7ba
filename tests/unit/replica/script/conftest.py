import queue
import shutil
import sys
import textwrap
from contextlib import suppress
from types import ModuleType

import pytest
import torch

from elastic_train.api import alone
from elastic_train.api.script_loop import ScriptLoop
from elastic_train.replica.script import lost_copies, running_source, variables
from elastic_train.replica.script.guards import Guards
from elastic_train.replica.script.remembered import Remembered
from tests.support.restarted_scripts import LIBRARY, STEPS, TOP


@pytest.fixture
def run_as_launched(tmp_path, monkeypatch):
    """Runs a script alone, but with the guards of a launched one, and returns its variables."""
    make = Guards.__init__

    def as_launched(self, *arguments, evaluate, is_alone, **named):
        evaluate = variables.script_frames()[-1].f_globals.get("evaluate")
        make(self, *arguments, evaluate=evaluate, is_alone=False, **named)

    def run(text, **given):
        # Sources are kept by the names of their files.
        (script := tmp_path / f"train{hash(text)}.py").write_text(text)
        exec(compile(text, script, "exec"), names := {"__name__": "__main__", **given})
        return names

    monkeypatch.setattr(Guards, "__init__", as_launched)
    monkeypatch.setattr(lost_copies, "_TIME_PER_SEARCH", 0)
    # Other tests' modules are none of the script's.
    monkeypatch.setattr(running_source, "is_installed", lambda file: not file.startswith(str(tmp_path)))
    return run


@pytest.fixture
def as_survivor(monkeypatch):
    """With ``accumulate=2``, a step's first batch then stands for one that a survivor has taken over."""
    for method in (Remembered.after_no_step, Remembered.end_batch):
        monkeypatch.setattr(Remembered, method.__name__, lambda self, _, method=method: method(self, 1))


class KilledError(Exception):
    pass


@pytest.fixture
def result_of(run_as_launched, tmp_path, monkeypatch):
    """Returns a script's weights, files and results. A restart loads what a peer would send."""
    after_pass, out = ScriptLoop._after_pass, tmp_path / "out"
    (library := tmp_path / "site-packages" / "library.py").parent.mkdir()
    library.write_text(LIBRARY)
    monkeypatch.setitem(sys.modules, "library", module := ModuleType("library"))
    exec(compile(LIBRARY, library, "exec"), vars(module))

    def result(text, *, restart=None, is_in_function=False):
        # The search for lost copies would find them in a list.
        sent = queue.SimpleQueue()

        def kill_and_load(loop):
            if not sent.empty():
                loop._model.load_state_dict(sent.get())
                loop._state.load(sent.get())
            after_pass(loop)
            if loop.step_number == restart and loop._has_stepped:
                sent.put(loop._model.state_dict())
                sent.put(loop._state.export())
                raise KilledError

        shutil.rmtree(out, ignore_errors=True)
        out.mkdir()
        text = TOP + (f"def main():\n{textwrap.indent(text, '    ')}main()\n" if is_in_function else text)
        with monkeypatch.context() as patch:
            patch.setattr(ScriptLoop, "_after_pass", kill_and_load)
            if restart:
                with suppress(KilledError):
                    run_as_launched(text, out=out)
                later = range(restart + 1, STEPS + 1)
                patch.setattr(alone, "range", lambda *of: later if of == (1, STEPS + 1) else range(*of), raising=False)
            variables = run_as_launched(text, out=out)
        files = {file.name: repr(torch.load(file)) for file in out.iterdir()}
        return variables["model"].weight.tolist(), files, variables["results"]

    return result
