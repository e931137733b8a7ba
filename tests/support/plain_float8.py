"""The oracle for float8: torchtitan's own trainer with its own converter, and none of the product's code for either."""

from elastic_train import titan_fixes  # isort: skip  (must come before the rest of torchtitan)

from torchtitan.components.quantization import float8
from torchtitan.trainer import Trainer


def plain_float8_trainer(config: Trainer.Config) -> Trainer:
    """Build the trainer of a config without converters, with emulated float8 in all linear layers but the last."""
    titan_fixes.import_torchao()
    converter = float8.Float8LinearConverter.Config(emulate=True, filter_fqns=["lm_head"]).build()
    converter.convert(config.model_spec.model)
    return Trainer(config)
