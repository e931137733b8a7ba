"""Runs on SLURM: one job for each replica, and optionally one for the controller.

- ``queue``: submits, polls and cancels the replicas' jobs
- ``sbatch_script``: writes the jobs' scripts, with their containers
- ``commands``: runs sbatch, scontrol, scancel and sinfo, and parses their output
- ``site_defaults``: keeps a site's variables and a user's defaults out of the jobs
- ``controller_job``: submits and requeues the controller's job
"""
