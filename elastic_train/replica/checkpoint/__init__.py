"""Checkpoints: the run's state on a disk or a store, written in the background and read when all replicas are lost.

- ``storage``: checkpoint folders, their checksums, and finding the newest valid one
- ``manifest_file``: a checkpoint's metadata, and the sizes and checksums of its files
- ``unfinished``: where a write is staged, how it shows that it is alive, and what a dead one leaves
- ``tensor_files``: torch's writer and reader, for disks and stores, with checksums on the way
- ``write_progress``: whether a replica's write advances, waits for storage, or hangs
- ``job_record``: marks the runs of one job, whose checkpoints are pruned together
- ``content``: copies the trainer's state for a checkpoint, and loads it again
- ``disk_space``: whether a checkpoint fits on its disk
- ``host_copies``: the copy that a checkpoint is written from, mostly made of the snapshot
- ``checkpointer``: when a rank saves, and one save from start to end
- ``writer``: the background write
"""
