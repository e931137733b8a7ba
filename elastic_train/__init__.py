"""Trains one LLM on many machines and does not stop when some of them die.

- ``__main__``: ``python -m elastic_train``
- ``cli``: the commands of ``elastic-train``
- ``config``: the schema of a run's config; loading and checking it
- ``orchestrator``: the controller, which gets hosts and starts and restarts replicas
- ``replica``: the processes of one replica, and the training loop
- ``data``: finding, preparing and reading the training data
- ``diloco``: the outer sync, which averages the replicas
- ``lighthouse``: torchft's quorum server, and the registry that chooses donors
- ``peer_ckpt``: snapshots in memory, and their transfer from donors to a joiner
- ``exchange``: the process groups between replicas
- ``net``: HTTP and TLS between the processes of a run
- ``run_state``: the state of a run, computed from its log
- ``observe``: console, status, report and dashboard, all read from the log
- ``tools``: doctor, dry run, simulation and sweep
- ``event_types``: the events with their fields, and the causes of failures
- ``events``: writing and reading the event log
- ``lifecycle``: the state machine of a replica
- ``storage``: files on disks that fill up or stall, and on object stores
- ``device``: access to the CPU or accelerator
- ``host_kernels``: the outer sync's fused loops over host memory
- ``kernel_compiler``: how numba compiles and caches them
- ``titan_fixes``: patches torchtitan for the installed torch and device; import it first
- ``clock``: time as an argument
- ``futures``: helpers for asyncio tasks, and for Monarch's futures and endpoints
- ``process_setup``: output redirection and the DNS timeout
- ``machine_limits``: the cores and memory that this process may use
- ``system_calls``: pidfds and files in memory, on every build of Python
- ``number_flags``: float flags that must be finite
"""

__version__ = "0.1.0"
