"""The exchange between replicas: collectives that end within their bound, and never end the process.

In reading order: ``group`` (the guarantees), ``communicator``, ``gloo``, ``nccl``, ``isolated``, ``libraries``.
"""
