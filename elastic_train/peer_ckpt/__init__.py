"""Recovery from peers: a donor serves snapshots from memory, and a joiner fetches them.

- ``snapshot``: the state of one rank after an outer step
- ``server``: the donor's side: serves status and snapshots
- ``client``: the joiner's side: polls status and fetches snapshots
- ``transfer``: one fetch from several donors, any of which may fail
- ``layout``: the wire format: manifest and chunks
- ``chunk_stream``: receives and verifies chunks from one donor
- ``channel``: sends chunks over a process group instead of HTTP
- ``shared_memory``: keeps a snapshot in memory across a restart

To change only how the bytes move, implement a ``Channel``. A connection requests one from its donor, and later chunks
arrive over it. Requests, refusals, checksums and failover stay the same.

A whole new transport replaces ``PeerServer`` (made in ``diloco/common/peer_endpoint.py``) and ``PeerClient`` (made in
``diloco/common/connections.py``). It must carry each rank's ``Snapshot``, and stop when a section is retired. Add its
name to the type of ``PeerCkptConfig.transport``. The torchft engine has its own
(``replica/engines/torchft/transport.py``).
"""
