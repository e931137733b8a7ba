"""One signal asks, a second one hurries, a third one is not ours any more."""

import asyncio
import os
import signal
from collections.abc import Iterator

import pytest

from elastic_train.orchestrator.run_end import ShutdownSignals, treat_signals_as_ctrl_c

END_S = 20


@pytest.fixture(autouse=True)
def handlers() -> Iterator[None]:
    """Those of the test's own process, put back afterwards."""
    before = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.mark.parametrize(("first", "second"), [(signal.SIGINT, signal.SIGTERM), (signal.SIGTERM, signal.SIGTERM)])
def test_signals_in_a_row(first: signal.Signals, second: signal.Signals) -> None:
    async def play() -> None:
        interruption = ShutdownSignals()
        interruption.listen()
        os.kill(os.getpid(), first)
        await asyncio.wait_for(interruption.asked(), END_S)
        found = [interruption.is_hurried]
        os.kill(os.getpid(), second)
        await asyncio.wait_for(interruption.hurried(), END_S)
        assert [*found, interruption.is_hurried] == [False, True]
        assert {signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)} == {signal.SIG_DFL}

    asyncio.run(play())


def test_a_closed_terminal_drains_and_never_hurries() -> None:
    async def play() -> None:
        signals, handled = ShutdownSignals(), asyncio.Event()
        signals.listen()
        asyncio.get_running_loop().add_signal_handler(signal.SIGUSR2, handled.set)
        for number in (signal.SIGHUP, signal.SIGHUP, signal.SIGUSR2):
            signal.raise_signal(number)
        await asyncio.wait_for(asyncio.gather(signals.asked(), handled.wait()), END_S)
        assert not signals.is_hurried

    signal.signal(signal.SIGHUP, signal.SIG_DFL)
    asyncio.run(play())


def test_nohup_holds() -> None:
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
