"""Connects the elastic engine, which is ``diloco/``, to a rank.

- ``builder``: builds it from the run's config
- ``adapter``: answers its calls for the rank's state
- ``prefetch_process``: the process that fetches a joiner's state while the model is built
"""
