"""Virtual shards: which samples each has in an epoch, and in which order. Stored positions rely on these rules.

- ``opening``: opens a source with the kind of shards that suits it
- ``balanced``: shards of converted documents, shuffled and with equal tokens
- ``sequences``: shards of sequences that are known in advance: token files, and packed conversations
- ``documents``: shards by documents or files: streams, held-out data, and the runs of earlier releases
- ``packing``: tokenizes a shard's documents, and packs them into samples
"""
