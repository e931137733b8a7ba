"""TODO.

- ``http_client``: HTTP client with deadlines
- ``http_server``: HTTP server that requires the run's token
- ``http_connection``: the socket below server and client
- ``tls``: mutual TLS
- ``bounded_json``: parses JSON from other processes, with limited nesting
- ``forwarding``: the listener and the byte copying of gate and tunnel
- ``outage``: logs that a server does not answer
"""
