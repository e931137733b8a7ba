"""The ways to average replicas, one folder each, and how a rank builds one. ``config/engines.py`` has their traits.

- ``builder``: what an engine's folder implements, and what it gets from the rank
- ``factory``: chooses the builder of a config
- ``elastic``: the default engine's connection to a rank; its algorithm is ``diloco/``
- ``torchft``: torchft's own DiLoCo, the baseline of the benchmarks

To add an engine (``tests/unit/replica/engines/test_factory.py`` adds a small one):

1. Implement ``diloco.engine.OuterSync`` in a new folder. Its docstrings define call order, shapes and errors. For fault
   injection, call the hooks at the points quorum, reduce, vote, commit and snapshot.
2. Implement ``EngineBuilder``, and add it to ``factory.BUILDERS``.
3. State its ``EngineTraits`` in ``config/engines.py``, and add its name to the type of ``DilocoConfig.engine``. Resume,
   restore, drain, timeouts, the keys in force and the memory estimate follow from the traits.
4. List the folder in import-linter's contract on engines (``pyproject.toml``).

``TrainingLoop.apply_sync`` updates step, learning rate and data by the ``SyncKind`` that the engine returns. An
engine may choose the passes of a step itself (``run_passes``), log only some commits (``Sync.is_logged``),
and hand the run over to another (``successor``). ``diloco/gradients/`` does all three. Estimates of an engine's speed
belong in ``tools/planning/`` and ``tools/simulation/``.
"""
