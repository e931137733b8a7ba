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
- ``observe``: console, status, report and dashboard, all read from the log
- ``tools``: doctor, dry run, simulation and sweep
- ``event_types``: the events with their fields, and the causes of failures
- ``events``: writing and reading the event log
- ``line_file``: appending lines to a file whose disk may be full
- ``relay``: writing a file through a process, so that a stalled disk delays no other
- ``relay_process``: the program of that process
- ``storage_watch``: whether a file system answers
- ``lifecycle``: the state machine of a replica
- ``run_state``: the state of a run, computed from its log
- ``run_records``: the parts of that state: replicas, syncs, quorums, waits
- ``outer_steps``: its tokens and losses by outer step, thinned in a long run
- ``run_log``: reading a run folder's log, from a saved state on
- ``log_cache``: the files of those saved states
- ``object_json``: objects as JSON and back
- ``recovery_times``: each failure in the log, and the phases of its recovery
- ``learning``: the held-out loss from the start on, fences, and spikes of the loss
- ``lineage``: the run that owns a checkpoint folder, and the runs that led to a checkpoint
- ``timeline``: where a replica's time goes, and the time left
- ``device``: access to the CPU or accelerator
- ``host_kernels``: the outer sync's fused loops over host memory
- ``kernel_compiler``: how numba compiles and caches them
- ``titan_fixes``: patches torchtitan for the installed torch and device; import it first
- ``clock``: time as an argument
- ``futures``: helpers for asyncio tasks, and for Monarch's futures and endpoints
- ``store_path``: paths on object stores, whose requests wait out an outage
- ``atomic_file``: atomic file writes
- ``process_setup``: output redirection and the DNS timeout
- ``machine_limits``: the cores and memory that this process may use
- ``system_calls``: pidfds and files in memory, on every build of Python
- ``number_flags``: float flags that must be finite
"""

__version__ = "0.1.0"
