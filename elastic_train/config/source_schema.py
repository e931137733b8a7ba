"""[[training.sources]]: one dataset of a mixture, and its weight over the steps of the run."""

from __future__ import annotations

from dataclasses import fields
from typing import Annotated, Any

from pydantic import Field

from elastic_train.config.section import Name, NonNegative, WeightSteps, section

MAX_SOURCES = 256


@section
class SourceConfig:
    """One dataset of a mixture. Write one such table for each, with double brackets."""

    dataset: Name
    """The data, in the same forms as training.dataset."""

    dataset_path: str = ""
    """Location of c4, c4_test or c4_validation, only for these; empty: the default one."""

    dataset_column: Name = "text"
    """The field or column that has the text or the conversation, as training.dataset_column."""

    dataset_split: str = ""
    """The split of a folder or hub dataset; all: every split. Empty: train, and a folder's files of no split."""

    dataset_subset: str = ""
    """The subset of a folder or hub dataset, such as en; empty: the default one."""

    dataset_files: str = ""
    """A pattern for the files to read in a folder or hub dataset, such as *.txt or en/*; empty: all."""

    weight: NonNegative = 1.0
    """Its share of the tokens is this weight over the sum of all weights, whatever its size. With 0 it is not read."""

    weight_from_step: WeightSteps = ()
    """Later weights by the first inner step that has them, such as { 9000 = 0.2, 9500 = 0 }."""

    @property
    def weights(self) -> tuple[tuple[int, float], ...]:
        """Each weight after the step from which it holds, ascending from step 0."""
        return ((0, self.weight), *self.weight_from_step)

    def weight_at(self, step: int) -> float:
        """Return the weight in force after so many inner steps."""
        return [weight for first, weight in self.weights if first <= step][-1]

    def table(self) -> dict[str, Any]:
        """Return it as a config writes it: the weight, and the other keys that differ from their defaults."""
        values = {field.name: getattr(self, field.name) for field in fields(self)}
        table = {field.name: values[field.name] for field in fields(self) if values[field.name] != field.default}
        table.pop("weight_from_step", None)
        later = {str(step): weight for step, weight in self.weight_from_step}
        return table | {"weight": self.weight} | ({"weight_from_step": later} if later else {})


DATASET_FIELDS = tuple(field.name for field in fields(SourceConfig) if field.name.startswith("dataset"))
"""The keys that say what is read. [training] has them too, for a run with one dataset."""

Sources = Annotated[tuple[SourceConfig, ...], Field(strict=False)]
