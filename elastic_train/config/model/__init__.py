"""TODO.

- ``schema``: [model], and the shape that it describes
- ``checks``: checks of [model]
- ``files``: settles sizes by the initial weights, and the vocabulary by the tokenizer
- ``flavors``: the shapes of the models' flavors
- ``hf_config``: between Hugging Face's ``config.json`` and a shape
- ``parameter_count``: a model's parameters, counted from its shape
"""
