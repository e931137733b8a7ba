"""What becomes of a host that has other code than the controller, and how the user is told.

The processes of a run send each other pickled objects and compare their states bit for bit. With other code on one
host they would fail late and obscurely, or train something else. So the controller refuses that host at its greeting.

A refused host counts as one that failed to start: the scheduler tries another, and the other replicas train on. But
if all hosts share a wrong image or environment, no retry helps. So the run ends once every replica has been refused
twice, unless some host has shown the right code. The second try goes to other hosts, in case the first ones were merely
stale. Each replica counts for itself, because a job that still waits in the queue may yet get good hosts.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable

from elastic_train.config import EnvironmentProblem
from elastic_train.orchestrator.scheduler.interface import Allocation, HostFailed
from elastic_train.release import full_version

WITHOUT_DIGEST = "0.3 or older"
"""The version of a host that cannot tell its digest. Those releases all call themselves 0.1.0."""

REMEDY = "install the controller's code on every host, in its image or for scheduler.python"


def version_in(output: str) -> str:
    """Return "0.1" if a worker's output shows that release, else "". It knows no TLS, and exits before it greets."""
    return "0.1" if "error: unrecognized arguments: --tls" in output else ""


def describe_other_code(version: str) -> str:
    """Compare the version of a host whose digest differs with this process's. The host is the sentence's subject."""
    if version == full_version():
        return f"has elastic_train {version} as the controller does, but their files differ"
    return f"has elastic_train {version}, but the controller has {full_version()}"


class OtherCode(HostFailed):
    """A host has other code than the controller."""


class CodeRefusals:
    """Counts a scheduler's refusals, and decides whether it tries again."""

    def __init__(self, replicas: int) -> None:
        self._replicas = replicas
        self._refusals = Counter[str]()
        self._has_seen_same_code = False

    def on_same_code(self) -> None:
        """Record a greeting with the right code. That host's worker may need minutes more until it serves."""
        self._has_seen_same_code = True

    async def judge(self, name: str, allocating: Awaitable[Allocation]) -> Allocation:
        """Await one try to allocate hosts for ``name``.

        Raises:
            HostFailed: another try may succeed.
            EnvironmentProblem: no host seems to have the right code.
        """
        try:
            return await allocating
        except OtherCode as refusal:
            if self._has_seen_same_code:
                # On a shared file system, an upgrade or an edit changes the code of all hosts that start later.
                raise HostFailed(
                    f"{refusal}: {REMEDY}; if you changed the code during the run, undo that, or stop and resume"
                ) from refusal
            self._refusals[name] += 1
            if sum(count >= 2 for count in self._refusals.values()) < self._replicas:
                raise HostFailed(f"{refusal}: {REMEDY}") from refusal
            raise EnvironmentProblem(f"{name} gets no hosts: {refusal}: {REMEDY}") from refusal
