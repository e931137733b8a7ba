import re
from pathlib import Path

import pytest

from elastic_train.config import Loaded, digest, load_config, to_toml
from tests.support.config_texts import load, refusal
from tests.support.releases import RELEASES, unpack_run

pytestmark = pytest.mark.usefixtures("in_tmp_path")

OVERLAP = "[diloco]\noverlap_steps = 2\n"
TORCHTITAN = '[fault_tolerance]\nenable = true\nsemi_sync_method = "diloco"\nfragment_sync_delay = 2\n'
GRADIENTS = 'averaging = "gradients"\n'
LOSS = "each sync discards what the steps beside a sync (diloco.overlap_steps = 2) learned"


def note_of(loaded: Loaded) -> str:
    return "\n".join(note for note in loaded.notes if note.startswith("diloco.merge_alpha"))


def store(text: str) -> Path:
    Path("config.toml").write_text(to_toml(load(text).config))
    return Path("config.toml")


def resume(stored: Path, text: str | None = None, flags: dict[str, str] | None = None) -> Loaded:
    """Load as `--resume` does: with a CONFIG of this text, or with the stored one."""
    Path("own.toml").write_text(text or "")
    return load_config(stored if text is None else Path("own.toml"), flags or {}, {}, resumed=stored)


@pytest.mark.parametrize(
    ("text", "flags"),
    [
        (OVERLAP, {}),
        ("", {"diloco.overlap_steps": "2"}),
        (f"{OVERLAP}fragments = 2", {}),
        (f'{OVERLAP}engine = "torchft"', {}),
        (f"{OVERLAP}{GRADIENTS}gradient_steps = 10", {}),
        (TORCHTITAN, {}),
    ],
)
def test_overlap_keeps_half_of_its_steps_unless_the_config_says_otherwise(text, flags):
    loaded = load(text, flags)

    assert loaded.config.diloco.merge_alpha == 0.5
    assert note_of(loaded).startswith("diloco.merge_alpha = 0.5, as the config names none")
    assert loaded.config == load(text, flags | {"diloco.merge_alpha": "0.5"}).config


@pytest.mark.parametrize("text", ["", "[diloco]\nfragments = 2", '[diloco]\nengine = "torchft"', OVERLAP + GRADIENTS])
def test_nothing_is_chosen_if_no_step_overlaps(text):
    loaded = load(text)

    assert (loaded.config.diloco.merge_alpha, note_of(loaded)) == (0.0, "")
    assert not any("merge_alpha" in note for note in loaded.notes)


@pytest.mark.parametrize(
    ("text", "flags"),
    [
        (f"{OVERLAP}merge_alpha = 0", {}),
        (OVERLAP, {"diloco.merge_alpha": "0"}),
        ("[diloco]\nmerge_alpha = 0", {"diloco.overlap_steps": "2"}),
        (f"{TORCHTITAN}fragment_update_alpha = 0.0", {}),
    ],
)
def test_a_named_zero_holds_with_a_note_on_what_it_loses(text, flags):
    loaded = load(text, flags)

    assert loaded.config.diloco.merge_alpha == 0.0
    assert note_of(loaded).startswith(f"diloco.merge_alpha = 0.0: {LOSS}")


def test_another_named_value_holds_without_a_note():
    loaded = load(f"{OVERLAP}merge_alpha = 0.25")
    assert (loaded.config.diloco.merge_alpha, note_of(loaded)) == (0.25, "")


@pytest.mark.parametrize("text", [None, OVERLAP, "[diloco]\noverlap_steps = 3"])
@pytest.mark.parametrize(("named", "alpha"), [("", 0.5), ("merge_alpha = 0", 0.0), ("merge_alpha = 0.25", 0.25)])
def test_a_resumed_run_keeps_its_value_unless_a_flag_names_another(named, alpha, text):
    stored = store(OVERLAP + named)

    assert resume(stored, text).config.diloco.merge_alpha == alpha
    assert resume(stored, text, {"diloco.merge_alpha": "0.75"}).config.diloco.merge_alpha == 0.75


@pytest.mark.parametrize("text", [None, ""])
@pytest.mark.parametrize("before", ["", OVERLAP + GRADIENTS])
def test_a_run_that_begins_to_overlap_at_a_resume_keeps_half(before, text):
    flags = {"diloco.overlap_steps": "2", "diloco.averaging": "updates"}
    assert resume(store(before), text, flags).config.diloco.merge_alpha == 0.5


def test_a_flag_ends_the_overlap_of_a_stored_config():
    stored, flags = store(OVERLAP), {"diloco.overlap_steps": "0"}

    for loaded in (resume(stored, None, flags), resume(stored, ""), load_config(stored, flags, {})):
        assert (loaded.config.diloco.overlap_steps, loaded.config.diloco.merge_alpha) == (0, 0.0)
    assert "has no meaning" in refusal(OVERLAP, flags | {"diloco.merge_alpha": "0.5"})


def test_a_checkpoint_without_a_config_goes_on_with_the_default_of_its_release():
    Path("empty.toml").touch()
    loaded = resume(Path("empty.toml"), OVERLAP)

    assert loaded.config.diloco.merge_alpha == 0.0
    assert "0.0 if that has no config.toml" in note_of(loaded)


@pytest.mark.parametrize("release", RELEASES)
def test_a_released_run_with_overlap_keeps_its_zero_and_its_digest(release, tmp_path):
    stored = unpack_run(release, tmp_path / "stored") / "config.toml"
    stored.write_text(stored.read_text().replace("\noverlap_steps = 0\n", "\noverlap_steps = 2\n"))
    began_with = load_config(stored, {}, {}).config

    for text in (None, re.sub(r"(?m)^merge_alpha.*\n", "", stored.read_text())):
        loaded = resume(stored, text)
        assert (loaded.config.diloco.overlap_steps, loaded.config.diloco.merge_alpha) == (2, 0.0)
        assert digest(loaded.config) == digest(began_with)
        assert LOSS in note_of(loaded)
