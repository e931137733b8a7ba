"""TODO.

- ``engine``: the other engine, torchft's own DiLoCo
- ``transport``: the torchft engine's transport
"""
