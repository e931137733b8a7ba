"""Checkpoints: the run's state on disk, written in the background and read when all replicas are lost.

- ``storage``: checkpoint folders, their checksums, and finding the newest valid one
- ``job_record``: marks the runs of one job, whose checkpoints are pruned together
- ``content``: copies the trainer's state for a checkpoint, and loads it again
- ``disk_space``: whether a checkpoint fits on its disk
- ``writer``: when to save, and the background write
"""
