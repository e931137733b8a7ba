"""Reads the data that a script gives ``run.batches``, so that any replica can make any batch of the run.

- ``given``: takes a dataset, a stream or a ``DataLoader`` apart
- ``order``: the batches of a sampler, by their numbers
- ``samples``: reads batches by their indices, and leaves out the samples that cannot be read
- ``stream``: reads batches by their numbers, and finds its way back to one
- ``workers``: does that reading in other processes, ahead of the step
- ``changes``: notices what the script changes in its dataset
- ``digest``: tells whether two replicas have the same data
"""
