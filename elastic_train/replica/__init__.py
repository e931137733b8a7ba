"""One replica: the processes that hold one copy of the model, and their data. No other package imports torchtitan.

- ``incarnation``: the settings and file paths of one start of a replica
- ``actor``: the ReplicaActor, which runs the ranks of one host for the controller
- ``rank_supervisor``: starts, watches and stops those ranks
- ``trainer_actor``: the actors inside a rank process
- ``trainer``: the training loop
- ``rank_setup``: the environment before torchtitan builds a rank, and the checks and notes after it
- ``training_state``: the trainer's interface, and the state that a joiner loads from its donor
- ``sync_events``: logs quorums, syncs and heals
- ``segments``: carries events and metrics to the controller, through memory
- ``resource_use``: measures the memory, load and disk of a host
- ``drain_request``: a request to leave the run, with its deadline
- ``fault_injection``: injects faults into a rank
- ``health``: detects failures and finds their causes
- ``lease``: fences a host that has lost the controller
- ``orphan``: a rank that has lost the controller writes its last commit
- ``orphan_mark``: how the next controller sees that it must wait for that
- ``checkpoint``: writes and reads checkpoints
- ``memory_files``: shared memory that outlives a rank
- ``data_events``: logs the tokens and epochs of each source
- ``data_gate``: a barrier after each batch from a data hub
- ``titan``: config, models and metrics for torchtitan
- ``weights``: initial weights, export and text generation
- ``accelerator_checks``: a rank's checks of its accelerator
- ``startup``: TODO
- ``compilation``: TODO
- ``evaluation``: TODO
- ``engines``: TODO
"""
