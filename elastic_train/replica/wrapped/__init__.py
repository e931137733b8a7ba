"""Models that torchtitan does not have: those of transformers, and the user's own.

- ``modules``: builds their torch module, with weights or without
- ``layers``: finds its layers
- ``from_transformers``: all that is done by that library
- ``roles``: what it does with each parameter, for Muon and weight decay
- ``model``: makes such a module a model for torchtitan's trainer, sharded by FSDP
"""
