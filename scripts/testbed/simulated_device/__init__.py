"""A device ``cuda`` for torch's CPU build, on which the code for accelerators runs unchanged (docs/development.md).

It makes the mistakes of such code visible:

* It has memory of its own, filled with NaN. Mixing devices and ``.numpy()`` raise, and reading ``data_ptr()`` crashes.
* An operation runs only when something waits for its stream, so a missing wait gives a wrong result.
* Two unordered uses of one range of memory are reported as a *race*, if one writes. So is a missing ``record_stream``.
* Each thread has a current device. A context on a second device is reported as a *stray context*.
* Page-locked ranges may not overlap, and a copy may not leave one. ``runtime.copied_bytes`` counts copies by kind.
* It multiplies by the reciprocal of a divisor on the host, as CUDA does, which gives other bits than the CPU.
* With ``other_order``, the sums within some replicas differ in their last bit, as on hosts with another topology.
* It limits and counts each process's memory, so ``torch.OutOfMemoryError`` and ``torch.cuda.memory_stats`` work.

Kernels are the CPU's, and gloo carries NCCL's data. ``torch.compile`` does nothing; with ``--trace`` Dynamo and
AOTAutograd trace, without Inductor. The first use builds the library with g++ 12 or newer, into
``~/.cache/elastic_train_testbed``. With another build of torch than the CPU's, its tests are skipped.

In tests, the fixture ``simulated`` makes a machine from the fields of ``Settings``::

    simulated(rocm=True).call(function, argument)     # a function of the test's module, in a new process
    launch("llama3_tiny.toml", machine=simulated())   # a whole run
    subprocess.run([*simulated().prefix, *command])   # any command

The tiny model needs ``--model.vocab_size 8192 --diloco.bucket_mb 1`` to have several buckets.

- ``machine``: builds the library, and starts processes that have the device
- ``settings``: what those processes are told about it
- ``site/``: installs it in each of them, when torch is imported
- ``library/``: memory, streams and operators, in C++
- ``runtime``: that library's functions and counters
- ``cuda``, ``nccl``, ``compiler``: ``torch.cuda``, torch's NCCL backends and fused kernels on top of it
- ``call``: the program behind ``SimulatedMachine.call``
"""
