"""How replicas find each other: torchft's Lighthouse forms quorums, and the registry lists members and donors.

- ``actor``: the actor that runs the Lighthouse and the registry
- ``gate``: the Lighthouse's public port in a run with TLS; admits only the run's hosts
- ``page_access``: which requests to the Lighthouse's page the gate lets through
- ``tunnel``: carries a replica's plain gRPC to the gate over TLS
- ``forwarding``: the listener and the byte copying of gate and tunnel
- ``members``: the registry's data: addresses, ended incarnations, progress, readiness, donor lists
- ``registry``: the registry and its HTTP server
- ``grace_window``: decides when a quorum stops waiting for late replicas
- ``donor_choice``: chooses the donors of a joiner
- ``registry_client``: the client that replicas and the controller use
- ``link``: a client's one connection to the registry
- ``link_server``: answers the calls of all links, and pushes changes to them
- ``bulletin``: membership and reports with versions, from which the changes come
- ``mirror``: serves the registry to a host's ranks over their ReplicaActor's link
- ``outage``: logs that a server does not answer
- ``liveness``: checks that a Lighthouse responds
"""
