"""``elastic-train doctor``: check that this machine can run a config.

- ``diagnosis``: lists and runs the checks, and formats their findings
- ``finding``: a check's result and its severity
- ``probe``: imports the libraries in a subprocess
- ``versions``: Python and library versions
- ``hardware``: accelerators, RDMA and memory
- ``compute_mode``: whether a GPU admits all processes of a run
- ``machine``: system calls, resource limits, /dev/shm, clock, addresses and ports
- ``batch_system``: the scheduler and its hosts
- ``paths``: data, tokenizer, weights, certificates, the run folder and the object store
- ``device_check``: the command ``check-device``, which trains, syncs and recovers on the accelerators
"""
