"""The processes and figures behind ``bench_*``."""
