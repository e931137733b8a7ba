"""One replica: the processes that hold one copy of the model, and their data. No other package imports torchtitan.

- ``incarnation_spec``: the settings and file paths of one start of a replica
- ``actor``: the ReplicaActor, which runs the ranks of one host for the controller
- ``rank_supervisor``: starts, watches and stops those ranks
- ``procs``: the rank processes and their standbys
- ``trainer_actor``: the actors inside a rank process
- ``trainer``: the training loop
- ``trainer_state``: the trainer's interface, and the state that a joiner loads from its donor
- ``engines``: builds the outer sync engine and adapts the trainer to it
- ``torchft_manager``: quorum membership through torchft's Manager
- ``sync_events``: logs quorums, syncs and heals
- ``segments``: carries events and metrics to the controller, also on a full disk
- ``evaluation``: the loss on held-out data
- ``drain_request``: a request to leave the run, with its deadline
- ``fault_injection``: injects faults into a rank
- ``health``: detects failures and finds their causes
- ``lease``: fences a host that has lost the controller
- ``checkpoint``: writes and reads checkpoints
- ``memory_files``: shared memory that outlives a rank
- ``data``: prepares and reads datasets
- ``data_process``: prepares data on a remote host
- ``data_gate``: a barrier after each batch from a data hub
- ``titan``: config, models and metrics for torchtitan
- ``weights``: initial weights, export and text generation
- ``accelerator_checks``: a rank's checks of its accelerator
- ``rank_process``: the main program of a rank
- ``fork_server``: imports libraries once per host and forks the ranks
- ``rank_proxy``: represents a forked rank to Monarch
"""
