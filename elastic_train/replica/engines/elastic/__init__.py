"""Connects the elastic engine, which is ``diloco/``, to a rank.

- ``builder``: builds it from the run's config
- ``adapter``: answers its calls for the rank's state
- ``gradient_adapter``: answers them while it averages gradients
- ``prefetch_process``: the process that fetches a joiner's state while the model is built
"""
