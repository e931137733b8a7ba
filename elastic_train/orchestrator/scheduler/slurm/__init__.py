"""TODO.

- ``queue``: SLURM's queue and job scripts
- ``commands``: runs SLURM's commands and parses their output
- ``controller_job``: the controller as a SLURM job
- ``site_defaults``: keeps a site's variables and defaults out of jobs
- ``sbatch_script``: wraps a worker in Pyxis or Apptainer
"""
