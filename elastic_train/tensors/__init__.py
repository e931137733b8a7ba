"""A rank's part of the model's and the optimizer's tensors, for all code that copies or compares them.

- ``shards``: exports and loads them, without a collective
- ``hashes``: a hash that every device computes alike
"""
