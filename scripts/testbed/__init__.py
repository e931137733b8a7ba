"""Shared by tests and scripts: launching runs, network namespaces, SLURM, Kubernetes, a fault proxy."""
