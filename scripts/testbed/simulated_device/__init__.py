"""A device ``cuda`` for torch's CPU build, on which the code for accelerators runs unchanged (docs/development.md).

- ``machine``: builds the library, and starts processes that have the device
- ``settings``: what those processes are told about it
- ``site/``: installs it in each of them, when torch is imported
- ``library/``: memory, streams and operators, in C++
- ``runtime``: that library's functions and counters
- ``cuda``, ``nccl``, ``compiler``: ``torch.cuda``, torch's NCCL backends and fused kernels on top of it
- ``call``: the program behind ``SimulatedMachine.call``
"""
