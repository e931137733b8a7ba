"""Run the product's protocol under random faults on a virtual clock, and check its promises.

    python -m scripts.explore --first_seed 0 --seconds 60 --json
    python -m scripts.explore --schedules 1000000 --jobs 32
    python -m scripts.explore --replay 1234

It exits with 1 if a promise is broken. Ctrl-C ends a search after some seconds, with its result so far and exit code
130. A seed gives the same schedule and the same trace for as long as the code stays.

A violation names what is broken. The promises of docs/design.md are, in their order: one_model, no_commit_is_lost,
each_sample_once, progress, as_without_faults. It also checks waits_end (after a drain or a lost controller),
no_bad_update (is committed), reports (of the log are whole and true) and no_crash.

The faults are kills, exceptions, pauses, slow steps, lost hosts, links that are cut in one or both directions, lost
answers, drains, preemptions, interrupts, a dead or paused Lighthouse or controller, a stalled or full disk, and bad
updates. scripts/explore/schedule.py explains each Kind, and the fields of Fault and Settings.

A search prints how often each fault and event came to pass, and virtual_s: the schedules' length on the virtual clock.
"""

from __future__ import annotations

import argparse
import json
import logging
import math
import signal
import sys
from collections.abc import Callable
from typing import Any

_SHRUNK = 3
"""Failures that a search shrinks."""
_LEGEND = """\
Values that the schedule omits are the defaults in schedule.py: two replicas, slot 0, rank 0. Each line begins with its
virtual time. 1.2/3 is replica 1, incarnation 2, rank 3 (rank 0 is left out); its process is replica_1_2_*. A state is
its outer step, a number that only equal models share, and the samples that it counts in each shard."""


def _count(least: int) -> Callable[[str], int]:
    def parse(text: str) -> int:
        if not text.isdecimal() or int(text) < least:
            raise argparse.ArgumentTypeError(f"{text!r} is no whole number of at least {least}")
        return int(text)

    return parse


def _seconds(text: str) -> float:
    if not 0 < (seconds := float(text)) < math.inf:
        raise argparse.ArgumentTypeError(f"{text!r} is no time above 0")
    return seconds


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m scripts.explore", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--first_seed", type=_count(0), default=0, help="the first seed to play (default: 0)")
    parser.add_argument(
        "--seconds", type=_seconds, help="stop after about this time (default: 60, without --schedules)"
    )
    parser.add_argument("--schedules", type=_count(1), help="stop after so many seeds")
    parser.add_argument("--failures", type=_count(1), default=10, help="stop after about so many (default: 10)")
    parser.add_argument("--jobs", type=_count(1), default=1, help="processes, each on one core (default: 1)")
    parser.add_argument("--json", action="store_true", help="print the result as JSON")
    parser.add_argument("--replay", type=_count(0), metavar="SEED", help="print one seed's trace, shrunk if it fails")
    parser.add_argument("--whole", action="store_true", help="with --replay: do not shrink")
    parser.add_argument("--bug", metavar="NAME", help="plant this bug first (scripts/explore/planted_bugs.py)")
    return parser


def main(arguments: list[str] | None = None) -> int:
    parser = _parser()
    options = parser.parse_args(arguments)
    if options.whole and options.replay is None:
        parser.error("--whole needs --replay")
    if options.replay is not None and (options.seconds or options.schedules):
        parser.error("--replay plays one seed, so it takes neither --seconds nor --schedules")
    # After the flags, as this imports torch.
    from scripts.explore.planted_bugs import BUGS, planted

    if options.bug is not None and options.bug not in BUGS:
        parser.error(f"there is no bug {options.bug!r}; there are: {', '.join(BUGS)}")
    with planted(options.bug):
        result = _search(options) if options.replay is None else _replay(options.replay, shrinks=not options.whole)
    if options.json:
        print(json.dumps(result))
    elif options.replay is None:
        _print_search(result, f" --bug {options.bug}" if options.bug else "")
    else:
        print(result["schedule"], _LEGEND, *result["trace"], f"violations: {result['violations']}", sep="\n")
    return 1 if result["violations"] else 130 if result.get("interrupted") else 0


def _search(options: argparse.Namespace) -> dict[str, Any]:
    from scripts.explore.search import search

    seconds = 60.0 if options.seconds is None and options.schedules is None else options.seconds
    findings = search(
        options.first_seed, schedules=options.schedules, seconds=seconds, jobs=options.jobs, failures=options.failures
    )
    failures = [failure._asdict() for failure in findings.failures]
    for failure in failures[:_SHRUNK]:
        failure["shrunk"] = _replay(failure["seed"], shrinks=True)["schedule"]
    return {
        "schedules": findings.schedules,
        "violations": len(failures),
        "interrupted": findings.is_interrupted,
        "first_seed": options.first_seed,
        "next_seed": options.first_seed + findings.schedules,
        "schedules_per_core_minute": round(60 * findings.schedules / findings.cpu_s) if findings.cpu_s else None,
        "virtual_s": round(findings.virtual_s),
        "faults": dict(sorted(findings.faults.items())),
        "events": dict(sorted(findings.events.items())),
        "failures": failures,
    }


def _replay(seed: int, *, shrinks: bool) -> dict[str, Any]:
    from scripts.explore.schedule import draw
    from scripts.explore.shrink import shrink
    from scripts.explore.world import simulator

    with simulator(logging.INFO) as playing:
        outcome = playing.play(draw(seed))
        if outcome.violations and shrinks:
            outcome = shrink(playing, outcome)
    return {
        "schedules": 1,
        "violations": len(outcome.violations),
        "schedule": repr(outcome.schedule),
        "trace": outcome.lines(),
    }


def _print_search(result: dict[str, Any], flags: str) -> None:
    for failure in result["failures"]:
        print(f"seed {failure['seed']} breaks {failure['promise']}: {failure['text']}")
        if "shrunk" in failure:
            print(f"  shrunk: {failure['shrunk']}")
        print(f"  python -m scripts.explore --replay {failure['seed']}{flags}")
    print(
        f"schedules: {result['schedules']}, violations: {result['violations']}, "
        f"faults: {sum(result['faults'].values())}, "
        f"a minute on one core: {result['schedules_per_core_minute']}"
    )
    print(f"to go on: --first_seed {result['next_seed']}")


if __name__ == "__main__":
    # Outside a search Ctrl-C ends the process: the simulated threads would take an exception for a fault.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    sys.exit(main())
