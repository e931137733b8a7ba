"""All replicas on this machine."""

from __future__ import annotations

from monarch.actor import this_host

from elastic_train.orchestrator.scheduler.interface import Allocation, Host, Scheduler
from elastic_train.replica.startup.warm_start import is_serving


def this_machine(address: str) -> Host:
    """This machine, which needs no scheduler."""
    return Host(name="localhost", mesh=this_host(), address=address, starts_warm=is_serving())


class LocalScheduler(Scheduler):
    """Allocates this machine to every replica."""

    def __init__(self, address: str = "127.0.0.1") -> None:
        """
        Args:
            address: at which replicas reach each other.
        """
        self._address = address

    @property
    def is_local(self) -> bool:
        return True

    async def allocate(self, name: str) -> Allocation:
        return Allocation(name=name, hosts=(this_machine(self._address),))

    async def release(self, allocation: Allocation, *, failed: bool = False, within_s: float = 0.0) -> None:
        return None
