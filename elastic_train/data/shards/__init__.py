"""TODO.

- ``opening``: opens any source as shards of samples
- ``balanced``: shuffles converted documents, and gives each shard equal tokens
- ``sequences``: shuffles sequences that are known in advance
- ``documents``: splits a stream or held-out data into shards
- ``packing``: tokenizes one shard and packs it into samples
"""
