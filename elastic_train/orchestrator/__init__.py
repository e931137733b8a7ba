"""The controller: starts the replicas, and recovers them when they fail.

- ``run``: checks a config, creates the run folder, and starts the manager
- ``run_folder``: the paths of a run's output
- ``run_context``: the state that all slots share
- ``manager``: the whole run, from start to drain and shutdown
- ``slot``: one replica through its incarnations
- ``restart_policy``: decides what to do about a failure
- ``slot_hosts``: a slot's hosts, processes and log segments
- ``actor_group``: all ReplicaActors of one replica
- ``actor_handle``: calls one ReplicaActor, and detects its loss
- ``standbys``: when warm standbys start
- ``run_attempt``: the common start of all replicas, and its barrier
- ``restore``: restarts all replicas from a checkpoint
- ``resume``: finds a checkpoint that matches the config
- ``run_end``: result, shutdown signals and planned tokens
- ``lighthouse_supervisor``: restarts the Lighthouse and the registry
- ``fork_supervisor``: restarts the fork server
- ``control_socket``: carries ``inject`` and ``drain`` to a live run
- ``random_faults``: the random faults of ``[faults]``
- ``scheduler``: allocates hosts
- ``submit``: the controller as a SLURM job
- ``manifests``: the controller as a Kubernetes job
- ``addresses``: this machine's addresses, and reserved ports
- ``visible_devices``: divides the accelerators among replicas
- ``monarch_env``: Monarch's environment variables
- ``serving_process``: the main program of actor processes that survive SIGTERM
"""
