"""Gives a script the rank's process, as torchrun would: from its first line to its exit."""

from __future__ import annotations

import multiprocessing
from collections.abc import Callable

from elastic_train import runtime
from elastic_train.data.own_dataset import seed_generators
from elastic_train.replica.rank_services import RankServices
from elastic_train.replica.script.sources import run_script


def start_script(services: RankServices, on_end: Callable[[BaseException | None], None]) -> None:
    """Start the run's script. ``on_end`` gets what it has raised, if anything, once it has exited."""
    incarnation = services.incarnation

    def run() -> None:
        # Monarch has chosen another way, by which a worker would run the script anew.
        multiprocessing.set_start_method(None, force=True)
        try:
            # A script without a seed must build the same model in every replica.
            seed_generators(incarnation.config.debug.seed or 0)
            run_script(incarnation.config.job.script, incarnation.code)
        except BaseException as error:
            on_end(error)
        else:
            on_end(None)

    runtime.Thread(target=run, name="script", daemon=True).start()
