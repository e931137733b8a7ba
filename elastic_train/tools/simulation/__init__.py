"""``elastic-train simulate``: a discrete-event simulation of a run on a cluster with failures.

It uses the real state machine, restart policy and fault draws, but starts no process. Durations are inputs, and each is
shown with its source.

- ``flags``: the command's options
- ``simulate``: the command and its output
- ``inputs``: given and assumed durations
- ``measured``: durations read from a run folder
- ``failure_rates``: draws the failures
- ``comparison``: the training methods under the same failures, and the choice between ours
- ``cluster``: the event loop of one run
- ``replicas``: replica state, membership and quorum rules
- ``outcome``: time accounting and the result
- ``chart``: the PNG
"""
