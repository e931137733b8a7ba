"""The pieces of real training scripts. ``sources`` shows where each kind of text goes, and which names it may use.

- ``part``: what a part is
- ``models``: parameters, buffers and losses
- ``optimizers``: optimizers, schedules and clipping
- ``objects``: averages of the weights, other state, and work at exit
- ``data``: datasets, loaders and streams
- ``runs``: faults, ranks, stages and accumulation
"""
