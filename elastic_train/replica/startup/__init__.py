"""TODO.

- ``fork_server``: imports libraries once per host and forks the ranks
- ``rank_proxy``: represents a forked rank to Monarch
- ``rank_process``: the main program of a rank
- ``rank_parent``: reports how a rank ended, and ends it after its proxy
- ``warm_start``: starts Monarch's processes where Python starts slowly
- ``procs``: the rank processes and their standbys
- ``fork_supervisor``: restarts the fork server
"""
