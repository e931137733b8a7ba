"""TODO.

- ``atomic_file``: atomic file writes
- ``line_file``: appending lines to a file whose disk may be full
- ``relay``: writing a file through a process, so that a stalled disk delays no other
- ``relay_process``: the program of that process
- ``watch``: whether a file system answers
- ``store_path``: paths on object stores, whose requests wait out an outage
"""
