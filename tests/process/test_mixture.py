"""A run on every kind of source at once trains on each sample once, through a kill and a resume that anneals."""

import json
import re
import shutil

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from elastic_train.data.host_cache.corpus import ensure_corpus
from elastic_train.data.tokenization.encoder import Encoder
from scripts.check_samples import differences, faults, read_run
from tests.support.conversations import write_rows
from tests.support.event_logs import check_invariants, named
from tests.support.loaders import write_records
from tests.support.token_files import WRITERS

END_S = 200
TEMPLATE = (
    "{% for m in messages %}{{ m.role }}:\n{% if m.role == 'assistant' %}{% generation %}{{ m.content }}{{ eos_token }}"
    "{% endgeneration %}{% else %}{{ m.content }}{% endif %}{% endfor %}"
)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(2 * END_S + 60)]


def chat(number):
    return [
        {"role": "user", "content": f"what is {number} + 1?"},
        {"role": "assistant", "content": f"it is {number + 1}"},
    ]


@pytest.fixture
def tokenizer(tmp_path):
    folder = shutil.copytree(ensure_corpus().tokenizer, tmp_path / "tokenizer")
    (folder / "chat_template.jinja").write_text(TEMPLATE)
    return folder


def sources_flag(*sources):
    tables = (", ".join(f"{key} = {value}" for key, value in source.items()) for source in sources)
    return "--training.sources", "[" + ", ".join(f"{{{table}}}" for table in tables) + "]"


def source(path, weight, **keys):
    return {"dataset": json.dumps(str(path)), "weight": weight, **keys}


@pytest.mark.extended
def test_a_mixture_trains_each_sample_once_and_each_source_by_its_weight(launch, tmp_path, tokenizer):
    texts = [f"def f{number}(x):\n    return x + {number}\n" * 4 for number in range(400)]
    encoder = Encoder.load(tokenizer)
    web = source(write_records(tmp_path / "web.jsonl", texts), 2)
    ids = [encoder.encode(text, add_bos=True, add_eos=True) for text in texts[:20]]
    code = source(WRITERS["megatron"](tmp_path / "code", ids), 1)
    stream = source(
        "c4_test", 1, dataset_path=json.dumps(str(write_records(tmp_path / "c4" / "a.jsonl", texts).parent))
    )
    chats = source(write_records(tmp_path / "chats.jsonl", list(map(chat, range(300))), "messages"), 0)
    flags = (
        "llama3_tiny.toml", "--model.hf_assets_path", str(tokenizer), "--diloco.sync_every", "5",
        "--training.dataloader.log_samples", "true", "--checkpoint.last_save_model_only", "false",
        "--training.dataloader.virtual_shards", "6", "--validation.holdout", "0.05",
    )  # fmt: skip

    first = launch(
        *flags, *sources_flag(web, code, stream), "--training.steps", "40", "--orchestrator.replicas", "2",
        "--faults.at", '["1.0@13:kill"]',
    )  # fmt: skip
    assert first.wait(END_S) == 0, first.tail()
    annealed = chats | {"weight_from_step": "{46 = 1}"}
    resume = (
        *flags, *sources_flag(annealed, web | {"weight": 1}, code | {"weight": 0}, stream | {"weight": 0}),
        "--training.steps", "60", "--orchestrator.replicas", "1", "--orchestrator.procs_per_replica", "2",
        "--resume", str(first.run_dir),
    )  # fmt: skip
    second = launch(*resume, name="second")
    assert second.wait(END_S) == 0, second.tail()

    check_invariants(first)
    assert named(first, "failure_detected")
    runs = [read_run(run.run_dir) for run in (first, second)]
    assert [*faults(runs[0]), *faults(runs[1]), *differences(*runs)] == []
    before, after = (
        {entry["name"]: entry for entry in named(run, "data_read")[-1]["sources"]} for run in (first, second)
    )
    total = sum(entry["tokens"] for entry in before.values())
    assert total == sum(runs[0].committed) * 64
    assert [entry["tokens"] / total for entry in before.values()] == pytest.approx([0.5, 0.25, 0.25], abs=0.03)
    added = [entry["tokens"] - before.get(name, {"tokens": 0})["tokens"] for name, entry in after.items()]
    assert list(after) == ["web.jsonl", "code.bin", "c4_test", "chats.jsonl"]
    assert [tokens / 64 for tokens in added] == [pytest.approx(50, abs=2), 0, 0, pytest.approx(30, abs=2)]
    assert {event["source"] for event in named(first, "data_repeats")} == {"code.bin"}
    notes = "\n".join(event["text"] for event in named(first, "note"))
    assert "epochs of code.bin" in notes
    assert "so it repeats that data" in notes
    start, end = named(first, "validated")
    assert [entry["name"] for entry in end["sources"]] == list(before)
    assert all(early["loss"] > late["loss"] for early, late in zip(start["sources"], end["sources"], strict=True))
    assert not named(second, "data_repeats")
    plan = launch(*resume, "--dry_run", name="plan")
    assert plan.wait(END_S) == 0, plan.tail()
    match = re.search(r"epochs of web.jsonl .*, (.*) of them before", plan.tail())
    assert float(match[1]) == pytest.approx(before["web.jsonl"]["epochs"], rel=0.1)
    assert "chats.jsonl" in second.command("status").stdout


def test_the_loss_of_conversations_is_that_of_transformers_on_the_answers(launch, tmp_path, tokenizer):
    # Two do not fit a sequence, so attention crosses no border on a CPU.
    chats = [[*chat(number), *chat(number * 7)] for number in range(100, 112)]
    file = str(write_rows(tmp_path / "chats.jsonl", [{"messages": messages, "topic": "sums"} for messages in chats]))
    reference = AutoTokenizer.from_pretrained(tokenizer)
    encoded = [
        reference.apply_chat_template(conversation, return_dict=True, return_assistant_tokens_mask=True)
        for conversation in chats
    ]
    seq_len = max(len(conversation["input_ids"]) for conversation in encoded)

    run = launch(
        "llama3_tiny.toml", "--model.hf_assets_path", str(tokenizer), "--training.dataset", file,
        "--training.seq_len", str(seq_len), "--training.steps", "10", "--diloco.sync_every", "5",
        "--orchestrator.replicas", "2", "--debug.min_step_s", "0", "--validation.holdout", "0",
        "--validation.enable", "true", "--validation.dataset", file, "--checkpoint.last_save_in_hf", "true",
    )  # fmt: skip
    assert run.wait(END_S) == 0, run.tail()

    model, total, count = AutoModelForCausalLM.from_pretrained(run.run_dir / "hf"), 0.0, 0
    for conversation in encoded:
        ids, mask = torch.tensor([conversation["input_ids"]]), torch.tensor([conversation["assistant_masks"]])
        with torch.no_grad():
            total += model(ids, labels=ids.where(mask.bool(), -100)).loss.item() * mask.sum().item()
        count += mask.sum().item()
    last = named(run, "validated")[-1]
    assert (last["tokens"], last["loss"]) == (count, pytest.approx(total / count, rel=1e-5))
    assert [event["text"] for event in named(run, "note") if "topic" in event["text"]] == [
        f"{section}.dataset: the field topic of its records is not used" for section in ("training", "validation")
    ]
