"""Shared by tests and scripts: launching runs, network namespaces, SLURM, a fault proxy."""
