"""How replicas find each other: torchft's Lighthouse forms quorums, and the registry lists members and donors.

- ``actor``: the actor that runs the Lighthouse and the registry
- ``gate``: the Lighthouse's public port in a run with TLS; admits only the run's hosts
- ``tunnel``: carries a replica's plain gRPC to the gate over TLS
- ``members``: the registry's data: addresses, ended incarnations, progress, readiness, donor lists
- ``registry``: the registry and its HTTP server
- ``grace_window``: decides when a quorum stops waiting for late replicas
- ``donor_choice``: chooses the donors of a joiner
- ``registry_client``: the client that replicas and the controller use
- ``registry_link``: a client's one connection to the registry
- ``registry_link_server``: answers the calls of all links, and pushes changes to them
- ``versioned_state``: membership and reports with versions, from which the changes come
- ``registry_mirror``: serves the registry to a host's ranks over their ReplicaActor's link
- ``liveness``: checks that a Lighthouse responds
"""
