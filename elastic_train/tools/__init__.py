"""Commands that plan or check a run.

- ``planning``: the dry run; hosts, memory and traffic of a config
- ``doctor``: checks that this machine can run a config
- ``simulation``: estimates a run's efficiency on a cluster with failures
- ``sweep``: runs a grid of settings and recommends one
"""
