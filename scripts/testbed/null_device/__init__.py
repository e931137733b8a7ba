"""Eight H100s whose kernels do nothing, under torch's real build for CUDA (docs/development.md).

A preloaded library takes the place of CUDA's runtime and driver, cuBLAS and NCCL. All above them is real: torch's
dispatcher, caching allocator and NCCL backends, and Inductor and Triton, which compile for sm_90. Device memory is only
a range of addresses, and every number that is read from it is zero. So a rank of an 8B model fits on a laptop.

It shows how many kernels some code launches, how often the host waits for the device, and how much memory the
allocator takes. It shows no result and no time, and no missing wait: that is the job of ``simulated_device``. Code
whose shapes depend on numbers, as the experts' exchange does, cannot run on it. DDP needs ``init_sync=False`` and
``find_unused_parameters=True``, as it otherwise sends shapes and the order of its buckets through the device.

A process has the device if it starts with the variables of ``machine.environment``::

    with runtime.counted() as counts:
        hash_tensors(model.state_dict())
    assert counts.waits == 1

A function that the library lacks fails in NVIDIA's own, with "CUDA driver version is insufficient" or the like.

- ``machine``: builds the library, and returns those variables
- ``library/``: the library, in C++
- ``runtime``: its counts
"""
