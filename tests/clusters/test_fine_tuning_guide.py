"""docs/fine-tuning.md works as it is printed. It installs lm-eval and downloads a public model."""

import json
import re
from pathlib import Path

import pytest

from tests.support.guides import command_blocks, run_blocks, shown_blocks
from tests.support.paths import ROOT

PAGE = "fine-tuning.md"


def accuracies(texts: list[str]) -> list[float]:
    """The values in lm-eval's tables."""
    return [float(value) for value in re.findall(r"^\|routing.*\|acc *\|↑ *\| *([\d.]+)\|", "".join(texts), re.M)]


@pytest.mark.extended
@pytest.mark.timeout(1200)
def test_the_guide_raises_the_score_on_unseen_requests_as_it_says(tmp_path: Path) -> None:
    printed = run_blocks(command_blocks(PAGE), tmp_path, timeout_s=1100, environment={"HF_HUB_OFFLINE": "0"})

    shown = shown_blocks(PAGE)
    before, after = accuracies(printed)
    assert before < 0.55
    assert after > 0.9
    # Another processor rounds differently, which may change a few of the 60 answers.
    assert [before, after] == pytest.approx(accuracies(shown), abs=3.5 / 60)
    train, test = (
        (tmp_path / "clone" / name).read_text(encoding="utf-8").splitlines(keepends=True)
        for name in ("train.jsonl", "test.jsonl")
    )
    assert len({json.loads(line)["messages"][1]["content"] for line in train + test}) == len(train + test)
    assert train[0] in shown
    assert (ROOT / "examples/fine_tuning/routing.yaml").read_text(encoding="utf-8") in shown
