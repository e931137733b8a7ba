"""Modules that are copied beside a seed's two programs. They import only torch, numpy and the standard library.

- ``results``: describes all that a script holds, as JSON
- ``plain_ranks``: lets one plain process read and train the batches of all ranks
- ``gate``: holds a launched script back while a fault plays out
"""
