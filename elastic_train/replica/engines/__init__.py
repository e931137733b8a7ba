"""The ways to average replicas, one folder each, and how a rank builds one. ``config/engines.py`` has their traits.

- ``builder``: what an engine's folder implements, and what it gets from the rank
- ``factory``: chooses the builder of a config
- ``manager``: membership at the Lighthouse through torchft's Manager, for all engines
- ``elastic``: the default engine's connection to a rank; its algorithm is ``diloco/``
- ``torchft``: torchft's own DiLoCo, the baseline of the benchmarks
"""
