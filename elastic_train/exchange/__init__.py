"""The exchange between replicas: collectives that end within their timeout, and never end the process.

- ``reconfigurable_group``: the reconfigurable group and its guarantees
- ``session``: the connections and the thread of one set-up
- ``prepared_groups``: groups that connect in advance, while training goes on
- ``communicator``: the interface of a collective library, and gloo
- ``nccl``: NCCL and RCCL in the calling process
- ``library_process``: a collective library in a separate process
- ``libraries``: chooses between ``nccl`` and ``library_process``
- ``store``: opens a rendezvous store on a single address
"""
