"""A rank's part of the model's and the optimizer's tensors, for all code that copies, compares or transforms them.

- ``shards``: exports and loads them, without a collective
- ``hashes``: a hash that every device computes alike
- ``samples``: a few of their numbers, which show an update
- ``whole_matrices``: deals sharded matrices out to the ranks, for a function that needs each whole
- ``newton_schulz``: orthogonalizes matrices, for Muon and for the outer step
"""
