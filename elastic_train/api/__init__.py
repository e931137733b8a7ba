"""Training from Python and notebooks. It is experimental. Users take its names from ``elastic_train`` itself.

Monarch's client cannot start twice in a process, and the controller takes over signals and stderr. So ``run`` and
``start`` run the command line in a child process, and read the run's folder.

- ``script``: ``join``, for a training loop of the user's own
- ``script_loop``: hands such a script its batches, and takes its passes
- ``alone``: the training loop of such a script without ``launch``
- ``accelerate_objects``: lets ``join`` take what accelerate has prepared
- ``trainer``: transformers' ``Trainer`` on that
- ``handle``: ``run``, ``start`` and the handle of a live run
- ``result``: what a run has reached, and the error of a failed one
- ``arguments``: Python's values as a config file and flags
- ``child``: starts, follows and stops the child process
- ``child_main``: the program of that process
"""
