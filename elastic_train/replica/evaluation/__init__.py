"""TODO.

- ``evaluator``: the held-out loss
- ``batches``: the batches of an evaluation
- ``turns``: which replica evaluates a commit
"""
