"""A run in the browser: a server that reads only the run folder, and its page (in static/).

- ``app``: the HTTP server and its routes
- ``access``: the token and the host name check
- ``page_state``: the page's data and its changes
- ``series``: downsampling of curves and lanes
- ``next_quorum``: what the next quorum waits for
- ``prometheus``: the metrics at /metrics
- ``child_process``: the dashboard as a child process of a run
"""
