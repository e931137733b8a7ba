"""The processes and figures behind ``bench_*`` and ``check_device``."""
