"""Starts the processes of ranks, without importing torch anew for each.

Each rank is three processes, and each host has one fork server::

    Monarch                        fork server
       | starts                         | forks
     proxy <-------- socket -------> parent
       |                                | forks
       +------ forwards signals -----> rank

The imports take seconds, which each restart would pay again. So the *fork server* does them once, and ranks are its
forks. But Monarch can only start a program and watch that process. So it starts a *proxy*, which asks the server for a
fork, passes on its environment and standard streams, and later exits as the rank did. Before Linux 6.15 only a parent
can read an exit status, and the server may die. So each rank has a *parent* of its own, which tells the proxy. Without
a server, the proxy forks the parent itself, and the rank does its own imports.

What follows the death of each:

* The rank: its parent kills what it has started, and reports the status. The proxy exits with that.
* The parent: the kernel kills the rank, and the proxy exits as if killed.
* The proxy, which ends with the controller, the host's worker or the ReplicaActor: the rank is an orphan. If it has
  built its trainer, the parent lets it write its last commit (``replica/orphan.py``). Any other rank is killed at once.
* The fork server: its ranks live on, and another server is started.

The modules:

- ``rank_launch``: the ReplicaActor's side: spawns a replica's ranks and their standbys through Monarch
- ``rank_main``: the program that Monarch starts for a rank
- ``main_thread``: keeps a rank's main thread free for a script
- ``rank_proxy``: represents a forked rank to Monarch
- ``fork_server``: imports the libraries once per host, and forks the ranks
- ``fork_supervisor``: starts and restarts the fork server
- ``fork_folder``: where processes find the fork server
- ``rank_parent``: reports how a rank ended, and ends it after its proxy
- ``descendants``: ends what a dead rank has started
- ``lost_start``: starts processes anew whose start Monarch has lost in a pause
- ``warm_start``: forks Monarch's own processes on a host where Python starts slowly
"""
