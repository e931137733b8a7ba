"""A tokenizer that would lose the text is corrected or refused before anything starts."""

import json
from pathlib import Path

import pytest
from tokenizers import models

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

from torchtitan.components.tokenizer import HuggingFaceTokenizer

from elastic_train.config import EnvironmentProblem, ModelConfig, RunConfig, TrainingConfig
from elastic_train.data.host_cache.preparation import ensure_tokenizer
from elastic_train.data.input_checks import check_inputs, check_tokenizer
from elastic_train.data.tokenization.tokenizer import Tokenizer, token_ids
from elastic_train.tools.planning.input_notes import input_notes
from tests.support.data_files import ENDS, WORDS, write_tokenizer


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_ranks_get_whole_documents_whatever_the_files_set(tmp_path: Path, encoding: str) -> None:
    tokenizer = write_tokenizer(tmp_path, models.BPE({**WORDS, "ab": 5}, [("a", "b")], dropout=1.0))
    tokenizer.enable_truncation(2)
    tokenizer.enable_padding(length=9)
    (tmp_path / "tokenizer.json").write_text(tokenizer.to_str(), encoding=encoding)
    config = {**ENDS, "chat_template": "{% generation %}"}
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(config), encoding=encoding)

    assert check_tokenizer(str(tmp_path), texts={"training.dataset": "a b ab a"}) == []
    checked = Tokenizer.read(tmp_path)
    copy = ensure_tokenizer(checked)
    ranks = HuggingFaceTokenizer(tokenizer_path=str(copy))
    assert ranks.encode("a b ab a", add_bos=True, add_eos=True) == [2, 0, 1, 5, 0, 3]
    assert token_ids(tmp_path) == {"bos_token_id": 2, "eos_token_id": 3}
    assert Tokenizer.read(copy).digest == checked.digest


@pytest.mark.parametrize(
    ("model", "complaint"),
    [
        (models.WordLevel(WORDS, unk_token="?"), "drops 75% of a sample"),
        (models.BPE(WORDS, []), "drops 75% of a sample"),
        (models.Unigram([("?", 0.0), ("a", 0.0), ("</s>", 0.0)], 0, False), "drops 75% of a sample"),
        (models.WordLevel(WORDS, unk_token="[UNK]"), "does not work"),
        (models.BPE(), "has an empty vocabulary"),
        (models.WordLevel({**WORDS, "c": 5000}, unk_token="?"), "has 5001 tokens"),
    ],
)
def test_a_tokenizer_that_fails_on_the_users_text_is_refused(
    tmp_path: Path, model: models.Model, complaint: str
) -> None:
    write_tokenizer(tmp_path, model)
    (tmp_path / "a.txt").write_text("a xyz")
    config = RunConfig(
        model=ModelConfig(hf_assets_path=str(tmp_path)), training=TrainingConfig(dataset=str(tmp_path / "a.txt"))
    )

    for check in (check_inputs, input_notes):
        with pytest.raises(EnvironmentProblem, match=complaint):
            check(config)


def test_no_merge_is_taken_for_a_comment(tmp_path: Path) -> None:
    (tmp_path / "vocab.json").write_text(json.dumps({**WORDS, "#": 5, "##": 6}))
    (tmp_path / "merges.txt").write_text("#version: 0.2\n# #\n")
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(ENDS))
    ranks = HuggingFaceTokenizer(tokenizer_path=str(ensure_tokenizer(Tokenizer.read(tmp_path))))

    assert ranks.encode("##", add_bos=True, add_eos=True) == [2, 6, 3]


def test_a_small_loss_of_text_is_a_note(tmp_path: Path) -> None:
    write_tokenizer(tmp_path)

    (note,) = check_tokenizer(str(tmp_path), texts={"training.dataset": "a " * 19 + "x"})
    assert "drops 5% of a sample" in note


@pytest.mark.parametrize(
    ("name", "content", "complaint"),
    [
        ("vocab.txt", "a\n</s>\n", "only a vocabulary.*save_pretrained"),
        ("tokenizer.json", '{"model": {"vocab": {"a": "b"}}}', "no vocabulary of tokens and ids"),
        ("tokenizer.json", "[]", "no vocabulary of tokens and ids"),
        ("tokenizer.json", '{"model": ', "is not JSON"),
        ("tokenizer.model", "", "a .model file is not read"),
    ],
)
def test_tokenizer_files_that_would_be_misread_are_refused(
    tmp_path: Path, name: str, content: str, complaint: str
) -> None:
    (tmp_path / name).write_text(content)
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(ENDS))

    with pytest.raises(EnvironmentProblem, match=complaint):
        check_tokenizer(str(tmp_path))


def test_a_dry_run_names_what_is_left_out_and_what_is_not_downloaded_yet(tmp_path: Path) -> None:
    for name in ("train.txt", "test.txt"):
        (tmp_path / name).write_text("a")
    model = ModelConfig(hf_assets_path=str(tmp_path / "later"))

    data, tokenizer, epochs = input_notes(RunConfig(model=model, training=TrainingConfig(dataset=str(tmp_path))))

    assert "reads 1 file of the split train, 1 B; not read: 1 file of the split test (test.txt)" in data
    assert tokenizer.startswith("a run would not start: model.hf_assets_path")
    assert epochs.endswith("(counted with the embedded tokenizer)")
