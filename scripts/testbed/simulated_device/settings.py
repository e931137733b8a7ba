"""What a process is told about its simulated devices. Every Python process imports this, so it stays light."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

SETTINGS_VARIABLE = "SIMULATED_DEVICE"
LIBRARY_VARIABLE = "SIMULATED_DEVICE_LIBRARY"
REPORTS_VARIABLE = "SIMULATED_DEVICE_REPORTS"


@dataclass(frozen=True, kw_only=True)
class Settings:
    """The accelerators of a simulated machine, and the torch that drives them."""

    devices: int = 8
    rocm: bool = False
    """Whether torch appears as a build for ROCm."""
    nccl2: bool = True
    """Whether torch has the reconfigurable NCCL backend of version 2.14."""
    memory: int = 80 << 30
    """Bytes that each process may allocate on its device."""
    trace: bool = False
    """Whether ``torch.compile`` traces. It costs each rank seconds; otherwise the code runs as it is."""
    other_order: Sequence[str] = ()
    """Ids of devices on which FSDP's backend rounds its sums otherwise, as NCCL does on a host of another topology."""
    cpus: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    """Ids of devices that are missing. A process that is given only such gets plain torch, and these variables."""

    @classmethod
    def of_process(cls) -> Settings:
        """Read them anew each time, because a forked rank replaces its environment."""
        return cls(**json.loads(os.environ[SETTINGS_VARIABLE]))

    def visible(self) -> list[str]:
        """Return the ids that this process was given, with those of missing devices."""
        listed = os.environ.get("CUDA_VISIBLE_DEVICES", ",".join(map(str, range(self.devices))))
        if self.rocm:
            listed = os.environ.get("HIP_VISIBLE_DEVICES", listed)
        return [device for device in listed.split(",") if device.isdecimal() and int(device) < self.devices]

    def present(self) -> list[str]:
        """Return the ids of the devices that this process can use."""
        return [device for device in self.visible() if device not in self.cpus]
