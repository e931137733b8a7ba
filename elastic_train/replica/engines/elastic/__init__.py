"""TODO.

- ``prefetch_process``: the process that fetches a joiner's state into it, beside the build
"""
