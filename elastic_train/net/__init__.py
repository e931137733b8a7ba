"""The network code that the registry, the Lighthouse's gate and the state transfer share.

- ``http_server``: HTTP server that requires the run's token
- ``http_client``: HTTP client with a deadline for each request
- ``http_connection``: the socket below server and client
- ``tls``: mutual TLS between the processes of a run
- ``bounded_json``: parses JSON from other processes, with limited nesting
- ``forwarding``: accepts TCP connections, and copies their bytes to other connections
- ``outage``: logs that a server does not answer
"""
