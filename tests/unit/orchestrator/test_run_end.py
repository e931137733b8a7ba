"""The first signal drains a run, the second forces its end, the third kills it; and the run's exit codes."""

import asyncio
import os
import signal
from collections.abc import Iterator

import pytest

from elastic_train.orchestrator.run_end import RunResult, ShutdownSignals, treat_signals_as_ctrl_c

END_S = 20


@pytest.fixture(autouse=True)
def handlers() -> Iterator[None]:
    """Those of the test's own process, put back afterwards."""
    before = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.mark.parametrize(("first", "second"), [(signal.SIGINT, signal.SIGTERM), (signal.SIGTERM, signal.SIGTERM)])
def test_second_signal_forces_the_end_and_restores_the_default_handlers(
    first: signal.Signals, second: signal.Signals
) -> None:
    async def play() -> None:
        signals = ShutdownSignals()
        signals.listen()
        os.kill(os.getpid(), first)
        await asyncio.wait_for(signals.wait_for_first(), END_S)
        after_first = [signals.is_forced]
        os.kill(os.getpid(), second)
        await asyncio.wait_for(signals.wait_for_second(), END_S)
        assert [*after_first, signals.is_forced] == [False, True]
        assert {signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)} == {signal.SIG_DFL}

    asyncio.run(play())


def test_closed_terminal_drains_and_never_forces_the_end() -> None:
    async def play() -> None:
        signals, handled = ShutdownSignals(), asyncio.Event()
        signals.listen()
        asyncio.get_running_loop().add_signal_handler(signal.SIGUSR2, handled.set)
        for number in (signal.SIGHUP, signal.SIGHUP, signal.SIGUSR2):
            signal.raise_signal(number)
        await asyncio.wait_for(asyncio.gather(signals.wait_for_first(), handled.wait()), END_S)
        assert not signals.is_forced

    signal.signal(signal.SIGHUP, signal.SIG_DFL)
    asyncio.run(play())


def test_sighup_stays_ignored_under_nohup() -> None:
    async def play() -> None:
        ShutdownSignals().listen()
        assert signal.getsignal(signal.SIGHUP) is signal.SIG_IGN

    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    with treat_signals_as_ctrl_c():
        asyncio.run(play())


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_a_signal_during_the_start_unwinds_it(number: signal.Signals) -> None:
    signal.signal(number, signal.SIG_DFL)
    with pytest.raises(KeyboardInterrupt), treat_signals_as_ctrl_c():
        signal.raise_signal(number)
    assert signal.getsignal(number) is signal.SIG_DFL


@pytest.mark.parametrize(
    ("end", "code"),
    [
        (RunResult(status="succeeded"), 0),
        (RunResult(status="failed", cause="comm_error"), 1),
        (RunResult(status="failed"), 1),
        (RunResult(status="failed", cause="config_error"), 2),
        (RunResult(status="interrupted"), 130),
    ],
)
def test_exit_code_follows_status_and_cause(end: RunResult, code: int) -> None:
    assert end.exit_code == code
