"""Parses the text form of an injected fault, `replica.rank@step[/point]:kind`."""

from __future__ import annotations

import re
from dataclasses import dataclass

from elastic_train.config.errors import ConfigError, nearest

DEFAULT_POINT = "step"
POINT_PLACES = {
    DEFAULT_POINT: "before each inner step",
    "quorum": "when the replica has asked for a quorum and has no answer yet",
    "reduce": "after the first bucket of a sync",
    "vote": "when the result of a sync is ready, before the replica votes",
    "commit": "when the sync is committed, before the anchor moves",
    "snapshot": "before the state for joiners is copied, after each outer step",
    "evaluate": "when that replica begins an evaluation; step 0 is that of the starting weights",
}
"""Where a rank passes each point."""
KIND_EFFECTS = {
    "kill": "the rank gets SIGKILL",
    "exit": "the rank exits with an error code",
    "segfault": "the rank gets SIGSEGV",
    "exception": "the rank raises a Python exception",
    "comms": "all the rank's process groups break, as when NCCL or RCCL fails",
    "hang": "the rank holds Python's GIL and does nothing",
    "stop": "the rank gets SIGSTOP",
    "nan": "one of the rank's parameters becomes NaN",
    "garbage": "one of the rank's parameters becomes huge but finite, so that its update is an outlier",
    "bitflip": "one bit of the rank's anchor flips, as in failing memory",
    "slow": "each further inner step of the rank takes twice as long",
    "replica_actor": "the replica's ReplicaActor gets SIGKILL",
    "lighthouse": "the controller kills the process of the Lighthouse and the registry, a moment after the point",
    "host": "the controller likewise kills all that the replica has on its host; not with the local scheduler",
}
"""What happens when a fault of each kind fires."""
POINTS = tuple(POINT_PLACES)
KINDS = tuple(KIND_EFFECTS)

MAX_DIGITS = 18
_NUMBER = rf"\d{{1,{MAX_DIGITS}}}"
_FORM = re.compile(
    rf"(?P<replica>{_NUMBER})\.(?P<rank>{_NUMBER})@(?P<step>{_NUMBER})(?:/(?P<point>\w+))?:(?P<kind>\w+)", re.ASCII
)


@dataclass(frozen=True, kw_only=True)
class FaultSpec:
    """One fault. It fires at the first passage of its point at or after its inner step."""

    replica: int
    rank: int
    step: int
    point: str = DEFAULT_POINT
    kind: str

    @classmethod
    def parse(cls, text: str) -> FaultSpec:
        """Parse `0.1@25:kill` or `1.0@40/reduce:stop`. Raise ConfigError for any other form."""
        match = _FORM.fullmatch(text.strip())
        if match is None:
            raise ConfigError(f'"{text}" is not a fault: write replica.rank@step[/point]:kind, as in 0.1@25:kill')
        point = match["point"] or DEFAULT_POINT
        if point not in POINTS:
            raise ConfigError(f'fault "{text}" names no point{_hint(point, POINTS)}: use one of {", ".join(POINTS)}')
        check_kind(match["kind"])
        return cls(
            replica=int(match["replica"]),
            rank=int(match["rank"]),
            step=int(match["step"]),
            point=point,
            kind=match["kind"],
        )

    def __str__(self) -> str:
        point = "" if self.point == DEFAULT_POINT else f"/{self.point}"
        return f"{self.replica}.{self.rank}@{self.step}{point}:{self.kind}"


def check_kind(kind: str) -> None:
    """Raises a ConfigError for a kind that cannot be injected."""
    if kind in KINDS:
        return
    raise ConfigError(f'fault kind "{kind}" is unknown{_hint(kind, KINDS)}: use one of {", ".join(KINDS)}')


def _hint(word: str, known: tuple[str, ...]) -> str:
    suggestion = nearest(word, known)
    return f' (did you mean "{suggestion}"?)' if suggestion else ""
