"""The section [model], and the model that it describes.

- ``schema``: the keys, and the shape that they give
- ``flavors``: the shapes of the models' flavors
- ``checks``: sizes that do not fit together, or do not fit the parallelism
- ``files``: takes sizes from the initial weights, and the vocabulary from the tokenizer
- ``hf_config``: between Hugging Face's ``config.json`` and a shape
- ``parameter_count``: a model's parameters and FLOPs, counted from its shape

A new flavor is one line in ``flavors``, and its name in ``Flavor`` there. A new family must be a torchtitan decoder
with a state-dict adapter. The outer sync, recovery and checkpoints need no change for it. The steps are:

1. Add its name and flavors to ``flavors``, with a ``tiny`` one. A new size needs a field in ``Shape``, a key in
   ``schema``, and perhaps a rule in ``checks``.
2. Build torchtitan's config from the shape in ``replica/titan/families.py``. Replace kernels that do not train on a CPU
   in ``replica/titan/cpu_kernels.py``. Name fused projections for Muon in ``replica/titan/optimizers.py``.
3. Count its parameters and FLOPs in ``parameter_count``, and its activations in ``tools/planning/memory.py``.
4. Map its ``config.json`` in ``hf_config``, and list its tensors in ``replica/weights/hf_folder.py``.
5. Add it to ``MODELS``, ``THEIR_MODELS`` and ``BASES`` in tests/unit/replica/weights, which compare it with
   transformers.
"""
