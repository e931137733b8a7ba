"""The controller: starts the replicas, and recovers them when they fail.

The run:

- ``run``: checks a config, creates the run folder, and starts the manager
- ``isolation``: decides whether a run on one machine gets a private network
- ``patience``: lets a job wait out an outage of its scheduler or store
- ``manager``: the whole run, from start to shutdown
- ``slots``: starts and removes slots, as the run grows and shrinks
- ``run_changes``: publishes the changes of a live run, and follows their commits
- ``run_context``: the state that all slots share
- ``control_events``: the events and fields on which the controller acts
- ``run_folder``: the paths of a run's output
- ``newest_run``: the run that a command takes if the user names none
- ``run_length``: counts the steps that ``training.epochs`` takes
- ``run_start``: the first events of a run, with its tokens and the runs before it
- ``run_attempt``: the common start of all replicas, and its barrier
- ``stages``: takes a script from one loop to the next
- ``run_end``: result and shutdown signals
- ``lighthouse_supervisor``: restarts the Lighthouse and the registry
- ``split_check``: reports living replicas whose commits differ

One replica:

- ``slot``: one replica through its incarnations
- ``restart_policy``: decides what to do about a failure
- ``slot_hosts``: a slot's hosts and processes
- ``stragglers``: finds the replicas that are slow
- ``moves``: decides when a replica moves to other hosts
- ``successor``: its next incarnation, which starts while it still trains
- ``scheduler``: allocates hosts
- ``actor_group``: all ReplicaActors of one replica; logs the root cause of a failure
- ``actor_handle``: calls one ReplicaActor, and detects its loss
- ``standbys``: when warm standbys start
- ``compile_store``: carries compile caches to new hosts and to a resumed run

Stopping and resuming:

- ``drain``: ends a run early, with its last commit written
- ``last_state``: has the last commit written before its last holder ends
- ``restore``: restarts all replicas from a checkpoint
- ``go_back``: when a spike has lasted, the last good checkpoint, and the data to skip
- ``resume``: finds a checkpoint that matches the config
- ``inherited_changes``: the changes of a live run that its resume takes over
- ``resume_candidates``: what ``--resume`` names, and the checkpoints that led there
- ``auto_resume``: finds a job's next run, or that it is finished
- ``job_lock``: lets one controller at a time work on a job
- ``orphan_wait``: waits for the last write of a run whose controller has died
- ``store_runs``: the runs whose checkpoints are at one URL, and their files there

Output and requests:

- ``events_and_metrics``: writes the replicas' records to events.jsonl and metrics.jsonl
- ``evaluations``: asks for the first, the last and lost evaluations
- ``storage_notes``: notes on a full or stalled disk; the wait for the log's last lines
- ``wandb_run``: one run at Weights & Biases for a training run
- ``wandb_sender``: the process that talks to that service
- ``control_socket``: carries commands to a live run
- ``requests``: carries out ``scale``, ``set`` and ``checkpoint``
- ``saves``: the checkpoints that the controller asks for, at a request or after 30 minutes
- ``requested_settings``: checks what ``set`` asks for
- ``host_changes``: lists, adds and removes the hosts of a live run
- ``random_faults``: the random faults of ``[faults]``

Machines and Monarch:

- ``addresses``: this machine's addresses, and reserved ports
- ``certificates``: the run's certificate authority, and each host's identity
- ``remote_shell``: the user's ssh config, and the command that logs in to a host
- ``visible_devices``: divides the accelerators among replicas
- ``monarch_env``: Monarch's environment variables
- ``monarch_client``: stops Monarch's client last, and keeps the exit code from it
- ``suspension``: suspends the whole run on Ctrl-Z
- ``serving_process``: the main program of actor processes that survive SIGTERM
"""
