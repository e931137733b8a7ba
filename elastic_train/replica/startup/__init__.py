"""Starts the processes of ranks, without importing torch anew for each.

Monarch starts ``rank_main``. That process becomes the rank's proxy and asks the host's fork server for a fork. The
fork becomes the rank's parent, and forks the rank itself.

- ``rank_launch``: the ReplicaActor's side: spawns a replica's ranks and their standbys through Monarch
- ``rank_main``: the program that Monarch starts for a rank
- ``rank_proxy``: represents a forked rank to Monarch
- ``fork_server``: imports the libraries once per host, and forks the ranks
- ``fork_supervisor``: starts and restarts the fork server
- ``fork_folder``: where processes find the fork server
- ``rank_parent``: reports how a rank ended, and ends it after its proxy
- ``warm_start``: forks Monarch's own processes on a host where Python starts slowly
"""
