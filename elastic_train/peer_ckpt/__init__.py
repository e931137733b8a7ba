"""Recovery from peers: a donor serves snapshots from memory, and a joiner fetches them.

- ``snapshot``: the state of one rank after an outer step
- ``server``: the donor's side: serves status and snapshots
- ``client``: the joiner's side: polls status and fetches snapshots
- ``transfer``: one fetch from several donors, any of which may fail
- ``layout``: the wire format: manifest and chunks
- ``chunk_stream``: receives and verifies chunks from one donor
- ``channel``: sends chunks over a process group instead of HTTP
- ``shards``: exports, loads and hashes a rank's tensors
- ``tensor_hash``: a hash that every device computes alike
- ``shared_memory``: keeps a snapshot in memory across a restart
"""
