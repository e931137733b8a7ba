"""One replica: the processes that hold one copy of the model.

The ReplicaActor, one on each host, supervises the ranks and imports no torch:

- ``incarnation``: the settings and file paths of one start of a replica
- ``stage``: which of a script's loops the run is in, and the checkpoints of those before
- ``actor``: the ReplicaActor's endpoints, which the controller calls
- ``rank_supervisor``: starts, watches and stops the ranks of its host
- ``startup``: how a rank's process comes to be: standbys, the fork server and its proxies
- ``health``: detects failures and finds their causes
- ``lease``: ends the processes of a host that has lost the controller
- ``log_segments``: carries events and metrics to the controller, through memory
- ``memory_files``: shared memory that outlives a rank

A rank trains:

- ``trainer_actor``: the actors inside a rank's process
- ``loop``: the training loop
- ``steps``: the interface by which a trainer gets its passes from that loop
- ``trainer``: the model and its passes, by torchtitan
- ``script``: a user's own loop in its place
- ``rank_services``: what either gets of its rank
- ``rank_context``: the settings and connections that the loop's parts share
- ``gradient_use``: keeps the optimizer away from parameters that a step has not used
- ``training_state``: what training changes, which checkpoints store and joiners load
- ``rank_setup``: the environment before torchtitan builds a rank, and checks and notes after it
- ``accelerator_checks``: a rank's checks of its accelerator
- ``engines``: builds the engine of the outer sync
- ``checkpoint``: writes and reads checkpoints
- ``evaluation``: the held-out loss
- ``titan``: config, models, optimizers and metrics for torchtitan
- ``wrapped``: models of transformers, and the user's own
- ``own_code``: the functions that a config names, and their way to the ranks
- ``weights``: initial weights, export and text generation
- ``compilation``: torch's compiler, and its cache across restarts
- ``data_gate``: a barrier after each batch from a data hub
- ``sync_events``: logs quorums, syncs and heals
- ``data_events``: logs the tokens and epochs of each source
- ``pace``: times the steps without their waits, and finds the slowest rank
- ``resource_use``: measures the memory, load and disk of a host
- ``fault_injection``: injects faults into a rank
- ``drain_request``: a request to leave the run, with its deadline
- ``orphan``: a rank that has lost the controller writes its last commit
- ``orphan_mark``: how the next controller sees that it must wait for that
"""
