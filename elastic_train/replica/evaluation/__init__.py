"""The held-out loss, as a replica computes it. ``orchestrator/evaluations.py`` sees that none is missed.

- ``turns``: which replica evaluates a commit
- ``evaluator``: evaluates the anchor on one rank
- ``held_out``: runs the passes, by torchtitan's validator
- ``batches``: the held-out batches, equally many on all ranks
"""
