"""Processes, actors and the log's segments: those of Linux and Monarch, and the simulator's."""

import asyncio
import signal
from contextlib import closing, suppress

import psutil

from elastic_train.replica import log_segments
from elastic_train.replica.health import process_watch
from elastic_train.replica.health.process_watch import ProcessId
from elastic_train.replica.incarnation import SegmentOffsets
from scripts.explore.kernel import KERNEL
from scripts.explore.stand_ins import actors
from tests.support.echo_actor import use_actors
from tests.support.paths import ROOT
from tests.support.programs import running
from tests.support.stages import HOST, LONG_S, on_both_stages, wait_until

CONTROLLER = """
import asyncio, os, sys
os.environ["PYTHONPATH"] = sys.argv[1]
sys.path.insert(0, sys.argv[1])
from elastic_train.orchestrator import monarch_client, monarch_env
monarch_env.configure()
from monarch.actor import Channel, this_host
from tests.support.echo_actor import use_actors

with monarch_client.log_faults():
    print("pid", asyncio.run(use_actors(this_host(), Channel)), flush=True)
    input()
"""


@on_both_stages
def test_a_watch_sees_a_kill_and_its_status(stage):
    async def body():
        with closing(process_watch.ProcessWatch(process)) as watch:
            await process_watch.wait_for_exit([watch], 0.01)
            assert (process_watch.is_alive(process), watch.ended, watch.status()) == (True, False, None)
            status = asyncio.ensure_future(process_watch.exit_status(process))
            asyncio.get_running_loop().call_soon(process_watch.kill_process, process)
            await asyncio.wait_for(process_watch.wait_for_exit([watch], 2 * LONG_S), LONG_S)
            assert (process_watch.is_alive(process), watch.ended) == (False, True)
            assert await status == watch.status() == signal.SIGKILL

    process = stage.start_process()
    stage.run_async(body())


@on_both_stages
def test_a_segment_is_read_in_order_and_outlives_its_actor(stage, tmp_path):
    def open_segment():
        segment = log_segments.Segment(tmp_path, 1)
        if stage.is_real:
            stage.cleanup.callback(segment.close)
        return segment

    segment = open_segment()
    events = log_segments.SegmentEvents(segment.paths.events, segment.relay_pipe, replica=1, incarnation=0)
    if stage.is_real:
        stage.cleanup.callback(events.close)
    written = [events.emit("note", text=text) for text in "ab"]
    first = segment.read(SegmentOffsets())
    assert (first.events, first.offsets, first.is_at_end) == (written, segment.end, True)
    fault = events.emit("fault_injected", spec="1.0@5:kill")

    successor = open_segment()
    assert successor.read(first.offsets).events == [fault]
    assert successor.read(successor.end).events == []
    assert successor.read_handover().fired_faults == ["1.0@5:kill"]


def real_controller(stage):
    """Return a controller that has used its actors, and the actor that it has left running."""
    controller = stage.cleanup.enter_context(running(CONTROLLER, ROOT))
    pid = next(int(line.split()[1]) for line in controller.stdout if line.startswith("pid "))
    descendants = psutil.Process(controller.pid).children(recursive=True)
    for process in descendants:
        with suppress(psutil.NoSuchProcess):
            stage.cleanup.callback(process_watch.kill_process, ProcessId.of(process))
    return ProcessId.of(psutil.Process(controller.pid)), ProcessId.of(psutil.Process(pid))


def simulated_controller(stage):
    def kill(pid, _):
        KERNEL.processes[pid].kill()

    controller = actors.ActorProcess("controller", HOST)
    work = use_actors(actors.HostMesh(HOST), actors.Channel, lambda: KERNEL.process.pid, kill)
    task = controller.loop.create_task(work)
    wait_until(task.done)
    return ProcessId(controller.pid, 0.0), ProcessId(task.result(), 0.0)


@on_both_stages(is_slow=True)
def test_actors_answer_fail_send_to_ports_and_end_with_their_controller(stage):
    controller, actor = (real_controller if stage.is_real else simulated_controller)(stage)
    assert process_watch.is_alive(actor)
    process_watch.kill_process(controller)
    wait_until(lambda: not process_watch.is_alive(actor))
