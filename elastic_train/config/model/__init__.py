"""The section [model], and the model that it describes.

- ``schema``: the keys, and the shape that they give
- ``flavors``: the shapes of the models' flavors
- ``checks``: sizes that do not fit together, or do not fit the parallelism
- ``files``: takes sizes from the initial weights, and the vocabulary from the tokenizer
- ``hf_config``: between Hugging Face's ``config.json`` and a shape
- ``parameter_count``: a model's parameters, counted from its shape
"""
