"""The exchange between replicas: collectives that end within their timeout, and never end the process.

- ``group``: the reconfigurable group and its guarantees
- ``session``: the connections and the thread of one set-up
- ``prepared``: groups that connect in advance, while training goes on
- ``communicator``: the interface of a collective library, and gloo
- ``nccl``: NCCL and RCCL in the calling process
- ``isolated``: a collective library in a separate process
- ``libraries``: chooses between ``nccl`` and ``isolated``
- ``store``: opens a rendezvous store on a single address
"""
