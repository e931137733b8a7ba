"""[[training.sources]], as users write it."""

import random
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from elastic_train.config import RunConfig, SourceConfig, digest, reference, to_toml
from elastic_train.config.keys import value_text
from elastic_train.config.mixture import source_names, training_sources
from elastic_train.config.source_schema import MAX_SOURCES
from tests.support.config_texts import load, refusal

pytestmark = pytest.mark.usefixtures("in_tmp_path")

TWO = """\
[training]
steps = 100

[[training.sources]]
dataset = "org/web"
weight = 7

[[training.sources]]
dataset = "org/code"
weight_from_step = { 1_00 = 0, 9 = 0.5 }
"""
FLAG = {"training.sources": '[{dataset="org/a", weight=2}, {dataset="org/b"}]'}


def datasets(config: RunConfig) -> list[str]:
    return [source.dataset for source in training_sources(config).values()]


def test_sources_have_their_weights_by_step():
    loaded = load(TWO)
    assert {section: source.weights for section, source in training_sources(loaded.config).items()} == {
        "training.sources[0]": ((0, 7.0),),
        "training.sources[1]": ((0, 1.0), (9, 0.5), (100, 0.0)),
    }
    assert loaded.notes == ()


def test_a_single_dataset_is_one_source():
    config = load('[training]\ndataset = "org/a"\ndataset_subset = "en"').config
    assert training_sources(config) == {"training": SourceConfig(dataset="org/a", dataset_subset="en")}
    assert "\nsources" not in to_toml(config)


@pytest.mark.parametrize(
    ("more", "complaint"),
    [
        ("wieght = 1", "11: training.sources[1].wieght is not a known key, did you mean weight?"),
        ('split = "a"', "11: training.sources[1].split is not a known key, did you mean dataset_split?"),
        ("zzz = 1", "11: training.sources[1].zzz is not a known key: a source has dataset, dataset_path"),
        ("seq_len = 8", "11: training.sources[1].seq_len is a key of [training], not of a source: move it above"),
        ('weight = "70%"', '11: training.sources[1].weight wants a number of at least 0, got "70%" (string)'),
        ("weight = -1", "11: training.sources[1].weight wants a number of at least 0"),
        ("weight = nan", "11: training.sources[1].weight wants a number"),
        ("weight = true", "11: training.sources[1].weight wants a number"),
        ("dataset_path = '$HOME/c4'", '11: training.sources[1].dataset_path = "$HOME/c4" has a variable'),
        ("[[training.sources]]\nweight = 1", "11: training.sources[2] has no dataset"),
        ('[[training.sources]]\npath = "a"', "12: training.sources[2].path is not a known key, did you mean dataset?"),
        ('[[training.sources]]\ndataset = "org/web"', "11: training.sources[2] reads the same data as training.sou"),
        ('[[training.source]]\ndataset = "a"', "11: training.source is not a known key, did you mean training.sources"),
        ('[training.sources]\ndataset = "a"', "11:18: this is not valid TOML: write [[training.sources]] above each"),
        (
            '[[training.sources]]\ndataset = "a"\n[training.sources.weight_from_step]\n0 = 1',
            "13: training.sources[2].weight_from_step wants a table of steps from 1",
        ),
    ],
)
def test_a_mistake_in_a_source_is_one_message_with_its_line(more, complaint):
    (line,) = refusal(TWO + more).splitlines()
    assert line.startswith(f"run.toml:{complaint}")


@pytest.mark.parametrize(
    "table",
    ["{0 = 1}", "{-1 = 1}", "{9k = 1}", "{5 = -1}", '{5 = "1"}', "{5.5 = 1}", "{5 = 1, 05 = 2}", "5", "[[5, 1]]"],
)
def test_weights_by_step_are_a_table_of_steps_and_numbers(table):
    message = refusal(f'[[training.sources]]\ndataset = "a"\nweight_from_step = {table}')
    assert message.startswith("run.toml:3: training.sources[0].weight_from_step wants a table of steps")


@pytest.mark.parametrize(
    "text",
    ['[training.sources]\ndataset = "a"', 'training.sources = ["a", "b"]', 'training.dataset = ["a", "b"]'],
)
def test_other_forms_of_a_mixture_are_shown_the_right_one(text):
    assert "write a table [[training.sources]] for each source, with double brackets" in refusal(text)


@pytest.mark.parametrize("flag", ["a,b", '[{"dataset": "a"}]', "[{dataset=a}]", '{dataset="a"}'])
def test_a_flag_that_is_no_array_of_tables_gets_an_example(flag):
    assert refusal("", {"training.sources": flag}).endswith("""weight = 7}, {dataset = "code/"}]'""")


@pytest.mark.parametrize(
    ("old", "new", "complaint"),
    [
        ("weight = 7", "weight = 0", "run.toml:10: the weights of training.sources from step 100 are all 0"),
        ("7\n\n[[training.sources]]", "0\n[[training.sources]]\nweight = 0", "training.sources are all 0"),
        ("7\n\n[[training.sources]]", "1e308\n[[training.sources]]\nweight = 1e308", "are too large to add up"),
        ("steps = 100", 'dataset = "a"', 'run.toml:2: training.dataset = "a" has no meaning beside training.sources'),
        ("steps = 100", 'dataset_split = "all"', "set it in each source that needs it"),
    ],
)
def test_contradictory_sources_are_refused(old, new, complaint):
    assert complaint in refusal(TWO.replace(old, new))


def test_weights_and_sources_that_a_run_never_reaches_are_noted():
    assert load(TWO, {"training.steps": "99"}).notes == (
        "training.sources[1].weight_from_step names step 100, which this run does not reach: training.steps = 99",
    )
    (note,) = load(TWO + '[[training.sources]]\ndataset = "org/c"\nweight = 0').notes
    assert note.startswith("training.sources[2] has weight 0 at every step")


def test_the_number_of_sources_is_limited():
    tables = [f'[[training.sources]]\ndataset = "org/{number}"\n' for number in range(MAX_SOURCES + 1)]
    assert len(load("".join(tables[1:])).config.training.sources) == MAX_SOURCES
    assert "has 257 sources, and the limit is 256" in refusal("".join(tables))


def test_a_flag_replaces_the_data_of_the_file_in_either_form():
    single = '[training]\ndataset = "org/old"\ndataset_column = "body"'
    for text in (single, TWO, to_toml(load(single).config), to_toml(load(TWO).config)):
        mixed = load(text, FLAG).config
        assert (datasets(mixed), mixed.training.dataset_column) == (["org/a", "org/b"], "text")
        assert datasets(load(text, {"training.dataset": "stdlib"}).config) == ["stdlib"]
    assert load(single, FLAG).notes == ('--training.sources replaces training.dataset = "org/old" of the config',)
    assert "replaces training.sources" in load(TWO, {"training.dataset": "org/a"}).notes[0]


@pytest.mark.parametrize(
    ("text", "flags"),
    [("", FLAG | {"training.dataset": "stdlib"}), (TWO, {"training.dataset_column": "body"})],
)
def test_a_flag_for_one_dataset_is_not_dropped_beside_a_mixture(text, flags):
    assert "has no meaning beside training.sources" in refusal(text, flags)


def test_a_mistake_in_the_flag_does_not_point_into_the_file():
    message = refusal(TWO, {"training.sources": '[{dataset="a", weight=0}]'})
    assert message.startswith("--training.sources[0].weight: the weights")


def test_sources_can_be_added_to_the_reference_file():
    loaded = load(reference.toml_reference() + '[[training.sources]]\ndataset = "org/a"')
    assert datasets(loaded.config) == ["org/a"]
    assert loaded.notes == ('training.dataset = "stdlib" is not read, as training.sources takes its place',)


@pytest.mark.parametrize("scheduler", ["local", "slurm"])
@pytest.mark.parametrize("name", ["web", "./link/", "~/web", "stdlib", "c4", "org/name", "/no/such"])
def test_paths_of_sources_are_resolved_as_that_of_a_single_dataset(name, scheduler, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    for folder in ("web", "stdlib", "c4"):
        Path(folder).mkdir()
    Path("link").symlink_to("web")
    keys, kind = f'dataset = "{name}"\ndataset_path = "{name}"', {"scheduler.kind": scheduler}
    single, mixed = (load(f"{head}\n{keys}", kind).config for head in ("[training]", "[[training.sources]]"))
    assert mixed.training.sources == (training_sources(single)["training"],)


def test_two_spellings_of_a_folder_are_the_same_source():
    Path("web").mkdir()
    assert "reads the same data" in refusal('training.sources = [{dataset = "web"}, {dataset = "./web/"}]')


def test_the_digest_counts_sources_weights_and_the_seed():
    texts = [TWO, TWO.replace("7", "6"), TWO.replace("9 =", "8 ="), TWO.replace("web", "w"), "training.steps = 100"]
    configs = [load(text, {"training.shuffle_seed": seed}).config for text in texts for seed in "01"]
    assert len(set(map(digest, configs))) == len(configs)


@pytest.mark.parametrize(
    ("sources", "names"),
    [
        (["/data/web", "/data/code.jsonl", "org/name", "stdlib"], ["web", "code.jsonl", "org/name", "stdlib"]),
        (["/x/en/train", "/x/de/train", "/x/de/more"], ["en/train", "de/train", "more"]),
        (["/a", "/b/a"], ["/a", "b/a"]),
        (["o/w subset=en split=x", "o/w subset=de split=x", "o/v subset=de"], ["o/w (en)", "o/w (de)", "o/v"]),
        (["/d/a", "/d/a column=title", "/d/a files=*.md"], ["a", "a (title)", "a (*.md)"]),
        (["/d/a", "/d/a split=x", "/d/a subset=x"], ["a", "a (x) #1", "a (x) #2"]),
    ],
)
def test_source_names_are_the_shortest_that_differ(sources, names):
    tables = [
        {"dataset": dataset, **dict(f"dataset_{word}".split("=") for word in words)}
        for dataset, *words in map(str.split, sources)
    ]
    assert source_names(load(f"training.sources = {value_text(tables)}").config) == names


def random_table(chance: random.Random) -> dict[str, Any]:
    def word() -> str:
        return "".join(chance.choices("ab/ #[]{}=,.'\"ü", k=chance.randint(1, 3)))

    def weight() -> float:
        return chance.choice([1, 3, 0.1, 1e-9, 1e22, chance.random() + 0.01])

    table: dict[str, Any] = {f"dataset_{name}": word() for name in ("column", "split", "subset", "files")}
    table |= {"weight": weight(), "weight_from_step": {str(chance.randint(1, 10**6)): weight() for _ in range(3)}}
    kept = chance.sample(sorted(table), chance.randint(0, len(table)))
    return {"dataset": "/no/" + word()} | {name: table[name] for name in kept}


def as_tables(tables: list[dict[str, Any]]) -> str:
    return "".join(
        "[[training.sources]]\n" + "".join(f"{name} = {value_text(value)}\n" for name, value in table.items())
        for table in tables
    )


@pytest.mark.parametrize("seed", range(40))
def test_any_mixture_is_the_same_in_every_form(seed):
    chance = random.Random(seed)
    tables = list({table["dataset"]: table for table in (random_table(chance) for _ in range(6))}.values())
    config = load(as_tables(tables)).config

    for table, source in zip(tables, config.training.sources, strict=True):
        later = sorted((int(step), weight) for step, weight in table.get("weight_from_step", {}).items())
        assert source.weights == ((0, table.get("weight", 1)), *later)
        assert all(getattr(source, name) == value for name, value in table.items() if name.startswith("dataset"))
    assert load(f"training.sources = {value_text(tables)}").config == config
    assert load(TWO, {"training.sources": value_text(config.training.sources)}).config.training == replace(
        config.training, steps=100
    )
    assert load(to_toml(config)).config == config
    assert len(set(source_names(config))) == len(tables)


@pytest.mark.parametrize("seed", range(60))
def test_any_wrong_value_is_refused_at_its_line(seed):
    chance = random.Random(seed)
    tables = [random_table(chance) | {"dataset": f"org/{number}"} for number in range(4)]
    number, name = chance.randrange(4), chance.choice([*SourceConfig.__dataclass_fields__, "other"])
    tables[number][name] = chance.choice([False, -1, float("inf"), 10**30, [], [1], {"a": {}}, {"9" * 30: 1}])
    line = len(as_tables(tables[:number]).splitlines()) + list(tables[number]).index(name) + 2
    assert refusal(as_tables(tables)).startswith(f"run.toml:{line}: training.sources[{number}].{name} ")
