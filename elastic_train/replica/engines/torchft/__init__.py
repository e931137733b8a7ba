"""``diloco.engine = "torchft"``: torchft's own DiLoCo, healing and transport.

- ``engine``: the outer sync
- ``builder``: builds it from the run's config, and answers torchft's callbacks
- ``manager``: torchft's Manager, which heals inside the quorum
- ``state``: what a donor sends to a joiner
- ``transport``: torchft's HTTP transport, with TLS
"""
