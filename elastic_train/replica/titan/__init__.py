"""Adapts torchtitan to this package.

- ``fixes``: patches for the installed torch and device; import it before torchtitan
- ``translate``: converts a run's config to torchtitan's
- ``models``: the Llama 3 flavors and their random initial weights
- ``steps``: a joiner's throw-away step, and moving the LR schedule
- ``step_metrics``: metrics for the console, TensorBoard and ``metrics.jsonl``
"""
