"""How replicas find each other: torchft's Lighthouse forms quorums, and the registry lists members and donors.

- ``actor``: the actor that runs the Lighthouse and the registry
- ``members``: the registry's data and messages: addresses, ended incarnations, progress, readiness, donor lists
- ``registry``: the registry, and the calls that it answers
- ``registry_client``: the client that replicas and the controller use, and its mirror for a host's ranks
- ``donor_choice``: chooses the donors of a joiner
- ``grace_window``: decides when a quorum stops waiting for late replicas
- ``versioned_state``: the registry's data with versions, so that a client gets only what has changed
- ``registry_link``: a client's one connection to the registry
- ``registry_link_server``: accepts links, answers their calls, and pushes changes to them
- ``gate``: the Lighthouse's public port in a run with TLS; admits only the run's hosts, and guards the page
- ``tunnel``: carries a replica's plain gRPC to the gate over TLS
- ``liveness``: the rate of heartbeats, and the check that a Lighthouse responds
"""
