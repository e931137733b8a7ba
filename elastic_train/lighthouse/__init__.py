"""How replicas find each other and agree: torchft's Lighthouse forms quorums, and the registry decides the commits.

- ``actor``: the actor that runs the Lighthouse and the registry
- ``members``: the registry's data and messages: addresses, ended incarnations, progress, votes, donor lists
- ``registry``: the registry, and the calls that it answers
- ``commit_log``: decides whether an outer step has happened, and which states a replica may take
- ``registry_client``: the client that replicas and the controller use, and its mirror for a host's ranks
- ``donor_choice``: chooses the donors of a joiner
- ``grace_window``: decides when the replicas stop waiting for late ones
- ``broken_links``: chooses the replicas that train on while some cannot reach each other
- ``versioned_state``: the registry's data with versions, so that a client gets only what has changed
- ``registry_link``: a client's one connection to the registry
- ``registry_link_server``: accepts links, answers their calls, and pushes changes to them
- ``gate``: the Lighthouse's public port; with TLS it admits only the run's hosts, and guards the page
- ``tunnel``: carries a replica's plain gRPC to the gate over TLS
- ``liveness``: heartbeats to a Lighthouse, and the check that it responds
"""
