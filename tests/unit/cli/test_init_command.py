import io
import json
import shlex
from pathlib import Path

import pytest
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

from elastic_train.cli import init_command
from elastic_train.config import RunConfig, load_config
from elastic_train.config.model.flavors import FLAVORS
from elastic_train.config.model.schema import shape_of
from tests.support.token_files import write_flat

pytestmark = pytest.mark.usefixtures("in_tmp_path")


def write_texts(name: str = "texts") -> str:
    Path(name).mkdir()
    Path(name, "a.txt").write_text("Some words.\n")
    return name


def write_tokenizer(size: int) -> str:
    words = ["</s>", *pre_tokenizers.ByteLevel.alphabet()]
    words += [f"w{number}" for number in range(size - len(words))]
    bpe = Tokenizer(models.BPE({word: number for number, word in enumerate(words)}, []))
    bpe.pre_tokenizer, bpe.decoder = pre_tokenizers.ByteLevel(), decoders.ByteLevel()
    bpe.add_special_tokens(["</s>"])
    Path("tokenizer").mkdir()
    bpe.save("tokenizer/tokenizer.json")
    Path("tokenizer/tokenizer_config.json").write_text(json.dumps({"eos_token": "</s>"}))
    return "tokenizer"


def written_config(name: str = "my_run.toml") -> RunConfig:
    return load_config(Path(name), {}, {}).config


def test_the_config_is_short_and_the_printed_command_takes_it(call):
    code, out, _ = call("init", "my run.toml")
    assert code == 0
    assert len(Path("my run.toml").read_text().splitlines()) < 50
    assert call(*shlex.split(out.splitlines()[-1].partition("elastic-train")[2]), "--dry_run")[0] == 0


def test_default_config_evaluates_and_saves_full_checkpoints(call):
    assert call("init")[0] == 0

    config = written_config()
    assert (config.validation.holdout, config.validation.enable) == (0.01, True)
    assert not config.optimizer.decay_norms_and_embeddings
    assert not config.checkpoint.last_save_model_only
    assert config.diloco.outer_warmup > 0


def test_evaluations_and_checkpoints_fall_on_syncs(call):
    assert call("init", "--steps", "80")[0] == 0

    config = written_config()
    assert (config.diloco.sync_every, config.validation.freq, config.checkpoint.interval) == (10, 20, 20)


def test_a_single_document_is_a_note_and_the_config_still_suits_more_data(call):
    code, out, _ = call("init", "--data", write_texts())

    assert (code, written_config().validation.holdout, out.count("too few documents")) == (0, 0.01, 1)
    code, out, _ = call("run", "my_run.toml", "--dry_run")
    assert (code, out.count("too few documents")) == (0, 1)


def test_dataset_name_with_toml_syntax_is_escaped(call, tmp_path):
    name = write_texts('Größe "x"\\\n[faults] # \x7f')
    assert call("init", "--data", name)[0] == 0
    assert written_config().training.dataset == str(tmp_path / name)


@pytest.mark.parametrize(
    ("size", "flags", "flavor", "vocabulary"),
    [
        (300, "", "tiny", 2048),
        (2048, "", "tiny", 2048),
        (2049, "", "20M", 2176),
        (2049, "--size tiny", "tiny", 2176),
        (2049, "--model gpt_oss", "tiny", 2176),
        (2049, "--scheduler slurm", "1B", 128_256),
    ],
)
def test_the_model_suits_tokenizer_and_machines(call, size, flags, flavor, vocabulary):
    assert call("init", "--tokenizer", write_tokenizer(size), *flags.split())[0] == 0
    assert (written_config().model.flavor, shape_of(written_config().model).vocabulary) == (flavor, vocabulary)


@pytest.mark.parametrize(("name", "size"), [(name, size) for name, sizes in FLAVORS.items() for size in sizes])
def test_every_size_gives_a_config(call, name, size):
    assert call("init", "--model", name, "--size", size.upper(), "--steps", 1)[0] == 0
    assert (written_config().model.name, written_config().model.flavor) == (name, size)


@pytest.mark.parametrize(
    "flags",
    [
        "ssh --hosts node[1-2,7],me@b",
        "slurm --partition gpu --size 8B",
        "kubernetes --image r/i:1 --volume runs:/runs --gpus 2 --gpu_type amd.com/gpu",
        "skypilot --image r/i:1 --python /opt/bin/python --gpus 4",
        "skypilot",
    ],
)
def test_a_cluster_may_have_files_that_this_machine_lacks(call, flags):
    code, out, _ = call("init", "--data", "/no/data", "--scheduler", *flags.split())
    assert (code, written_config().scheduler.kind) == (0, flags.split()[0])
    assert "note: /no/data does not exist on this machine" in out


@pytest.mark.parametrize(("replicas", "has_window"), [(1, False), (2, True), (3, True)])
def test_a_cluster_of_several_replicas_gets_a_grace_window(call, replicas, has_window):
    assert call("init", "--data", "/no/data", "--scheduler", "slurm", "--replicas", replicas)[0] == 0
    assert (written_config().diloco.grace_s is not None) == has_window


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("--data /no/data", "/no/data"),
        ("--tokenizer texts", "tokenizer.json"),
        ("--model qwen3 --size 20M", "qwen3 has no --size 20M"),
        ("--scheduler ssh", "needs --hosts"),
        ("--scheduler ssh --hosts a,a", "more than once"),
        ("--partition gpu", "needs --scheduler slurm"),
        ("--scheduler slurm --partition \udcff", "is not UTF-8"),
        ("--data \udcff", "is not UTF-8"),
        ("--store /shared", "is not a URL"),
        ("--store s3://key:secret@b", "--store has credentials"),
        ("--data=", "--data is empty"),
        ("--data /no/data --data texts", "/no/data"),
        ("--data o/a --data texts --column body", "given once holds for every --data"),
    ],
    ids=ascii,
)
def test_wrong_answers_write_nothing(call, flags, expected):
    write_texts(), write_tokenizer(3000)
    code, _, err = call("init", *flags.split())
    assert (code, Path("my_run.toml").exists()) == (2, False)
    assert expected in err


def test_the_column_is_a_flag_or_a_further_question(call, monkeypatch):
    Path("a.jsonl").write_text('{"body": "Some words."}\n')
    assert "set --column" in call("init", "--data", "a.jsonl")[2]
    assert call("init", "flags.toml", "--data", "a.jsonl", "--column", "body")[0] == 0
    monkeypatch.setattr(init_command, "_is_interactive", lambda: True)
    monkeypatch.setattr("sys.stdin", io.StringIO("\na.jsonl\nbody\n\n\n\n"))
    assert call("init")[0] == 0
    assert written_config() == written_config("flags.toml")
    assert written_config().training.dataset_column == "body"


def test_several_datasets_give_a_mixture(call, tmp_path):
    Path("posts.jsonl").write_text("".join(f'{{"text": "Post {number}."}}\n' for number in range(50)))
    code, out, _ = call("init", "--data", "posts.jsonl", "--data", "org/name", "--data", "./posts.jsonl")

    config = written_config()
    assert (code, config.training.steps, config.validation.holdout) == (0, 300, 0.01)
    assert [(source.dataset, source.weight) for source in config.training.sources] == [
        (str(tmp_path / "posts.jsonl"), 1),
        ("org/name", 1),
    ]
    assert "several --data make a mixture of 2 sources" in out
    assert "sum of all weights, whatever its size.\n[[training.sources]]\n" in Path("my_run.toml").read_text()


@pytest.mark.parametrize(
    ("flags", "subsets"),
    [
        ("--data o/a --subset en --data o/b", ["en", "en"]),
        ("--data o/a --subset en --data o/a --subset de", ["en", "de"]),
        ("--data o/a --subset= --data o/b --subset de", ["", "de"]),
    ],
)
def test_a_selecting_flag_holds_for_all_datasets_or_for_one_each(call, flags, subsets):
    code, out, _ = call("init", *flags.split())
    assert (code, [source.dataset_subset for source in written_config().training.sources]) == (0, subsets)
    assert ("--subset holds for each of them" in out) == (subsets == ["en", "en"])


def test_the_same_dataset_twice_is_no_mixture(call, tmp_path):
    assert call("init", "--data", write_texts(), "--dataset", "texts/")[0] == 0
    assert (written_config().training.dataset, written_config().training.sources) == (str(tmp_path / "texts"), ())


def test_init_prints_the_files_read_of_each_dataset(call):
    Path(write_texts(), "test.txt").write_text("Held out.\n")
    out = call("init", "--data", "texts", "--data", write_texts("more"), "--data", "/no/data", "--scheduler", "slurm")[
        1
    ]
    assert "reads texts: 1 file, 12 B; not read: 1 file of the split test (test.txt)" in out
    assert "reads more: 1 file, 12 B\n" in out
    assert out.count('" has too few documents') == 2
    assert "/no/data does not exist on this machine" in out


def test_a_file_is_overwritten_only_on_request(call):
    Path("my_run.toml").write_text("# mine")
    assert (call("init")[0], Path("my_run.toml").read_text()) == (2, "# mine")
    assert (call("init", "--force", "--steps", 9)[0], written_config().training.steps) == (0, 9)


def test_averaged_gradients_are_a_flag_and_the_last_question(call, monkeypatch):
    flags = ("--scheduler", "slurm", "--replicas", 4, "--gpus", 1, "--averaging", "gradients")
    code, out, _ = call("init", "flags.toml", *flags)
    diloco = written_config("flags.toml").diloco
    assert (code, diloco.averaging, diloco.grace_s) == (0, "gradients", None)
    assert "2 micro-batches for 1" in out

    monkeypatch.setattr(init_command, "_is_interactive", lambda: True)
    monkeypatch.setattr("sys.stdin", io.StringIO("slurm\n\n\n\n4\n1\n\n\n\nboth\ngradients\n"))
    code, out, _ = call("init")
    assert (code, written_config()) == (0, written_config("flags.toml"))
    assert "By the dry run's estimate, take diloco.averaging" in out


def test_answers_may_end_before_the_last_question_but_ctrl_c_writes_nothing(call, monkeypatch):
    class Interrupted(io.StringIO):
        def readline(self, *_):
            if line := super().readline():
                return line
            raise KeyboardInterrupt

    monkeypatch.setattr(init_command, "_is_interactive", lambda: True)
    monkeypatch.setattr("sys.stdin", Interrupted("\n" * 5))
    assert call("init")[0] != 0
    assert not Path("my_run.toml").exists()
    monkeypatch.setattr("sys.stdin", io.StringIO("\n" * 5))
    assert (call("init")[0], written_config().diloco.averaging) == (0, "updates")


def test_answers_for_a_cluster_may_end_before_the_store(call, monkeypatch):
    monkeypatch.setattr(init_command, "_is_interactive", lambda: True)
    monkeypatch.setattr("sys.stdin", io.StringIO("slurm\n\n\n\n4\n1\ngpu\n\n"))

    assert (call("init")[0], written_config().scheduler.slurm.partition) == (0, "gpu")


@pytest.mark.parametrize("answers", ["20M", "n\n20m"])
def test_a_size_answers_whether_to_continue_a_model(call, monkeypatch, answers):
    Path(write_tokenizer(300), "config.json").write_text("{}")
    Path("tokenizer", "model.safetensors").touch()
    monkeypatch.setattr(init_command, "_is_interactive", lambda: True)
    monkeypatch.setattr("sys.stdin", io.StringIO(f"\n\ntokenizer\n{answers}\n3\n"))

    assert call("init")[0] == 0
    assert (written_config().model.flavor, written_config().orchestrator.replicas) == ("20M", 3)


def test_a_terminal_is_asked_again_after_a_wrong_answer(call, monkeypatch, tmp_path):
    answers = [
        "ssh",
        "no/such/data",
        write_texts(),
        write_tokenizer(300),
        "",
        "3",
        "0",
        "a, b c",
        "",
        "bucket",
        "gs://b/run",
    ]
    monkeypatch.setattr(init_command, "_is_interactive", lambda: True)
    monkeypatch.setattr("sys.stdin", io.StringIO("\n".join(answers) + "\n"))
    code, out, _ = call("init")
    assert (code, "no/such/data" in out) == (0, True)
    config = written_config()
    assert (config.training.dataset, config.model.flavor) == (str(tmp_path / "texts"), "tiny")
    assert (config.orchestrator.replicas, config.scheduler.hosts) == (3, ("a", "b", "c"))
    assert config.checkpoint.folder == "gs://b/run"


@pytest.mark.parametrize(
    ("flags", "remedy"),
    [
        ("--data raw", "or give --files '*' to read"),
        ("--data raw --files *.txt", "matches --files '*.txt':"),
        ("--data texts --column body", "--column body does not apply"),
        ("--data texts/a.txt --split test", "remove that flag"),
        ("--data weights.bin", "select the token files with --files"),
    ],
)
def test_data_errors_name_flags_instead_of_config_keys(call, flags, remedy):
    write_texts()
    Path(write_texts("raw"), "a.txt").rename("raw/chapter")
    Path("weights.bin").write_text("Some words, and no ids. " * 100)

    assert remedy in call("init", *flags.split())[2]


def test_too_few_tokens_to_hold_out_are_a_note(call):
    code, out, _ = call("init", "--data", str(write_flat(Path("train"), [range(50)])))

    assert (code, "too few tokens" in out) == (0, True)


@pytest.mark.parametrize("more", ["", "--scheduler slurm --data /only/on/the/cluster"])
def test_mistyped_paths_and_shared_files_are_notes(call, more):
    code, out, _ = call("init", "--data", write_texts(), "--data", "texts/a.txt", "--data", "texts/a", *more.split())

    assert code == 0
    assert out.count("both read a.txt") == out.count('"texts/a" is taken as a name on the Hugging Face hub') == 1
