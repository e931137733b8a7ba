"""The exchange between replicas: collectives that end within their timeout, and never end the process.

- ``group``: the reconfigurable group and its guarantees
- ``communicator``: the interface of a collective library, and gloo
- ``nccl``: NCCL and RCCL in the calling process
- ``isolated``: a collective library in a separate process
- ``libraries``: chooses between ``nccl`` and ``isolated``
- ``store``: opens a rendezvous store on a single address
"""
