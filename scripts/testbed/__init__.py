"""What tests and scripts share: launching runs, network namespaces, SLURM, a fault proxy."""
