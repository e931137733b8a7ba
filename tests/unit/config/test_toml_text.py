"""A config as editors save it gives the same values, or an error that names the cause."""

import codecs

import pytest

from elastic_train.config import ConfigError, load_config
from elastic_train.config.toml_text import MAX_BYTES

TEXT = '# für Läufe\n[job]\ndescription = """Größe\n二"""\n[training]\nsteps = 7\n'


@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize(
    ("mark", "encoding"),
    [
        (b"", "utf-8"),
        (codecs.BOM_UTF8, "utf-8"),
        (codecs.BOM_UTF16_LE, "utf-16-le"),
        (codecs.BOM_UTF16_BE, "utf-16-be"),
        (b"", "utf-16-le"),
        (b"", "utf-16-be"),
        (codecs.BOM_UTF32_LE, "utf-32-le"),
    ],
)
def test_every_encoding_and_line_end_gives_the_same_values(tmp_path, mark, encoding, line_end):
    file = tmp_path / "run.toml"
    file.write_bytes(mark + TEXT.replace("\n", line_end).encode(encoding))
    config = load_config(file, {}, {}).config
    assert (config.job.description, config.training.steps) == ("Größe\n二", 7)


CAUSES = {
    "Latin-1": (b"[job]\n# f\xfcr\n", ":2: this is not UTF-8 text (byte 0xfc)"),
    "half a character": (b"\xff\xfe\x00", "this is not UTF-8 text"),
    "binary": (b"\x7fELF\x02\x00\x00", "it has NUL bytes"),
    "Word": (b"PK\x03\x04\x14\x00", "word processor's document"),
    "TextEdit": (b"{\\rtf1\\ansi [job]}", "word processor's document"),
    "curly quotes": ("model.flavor = \u201c8B\u201d", ":1:16: this is not valid TOML: \u201c is a curly quote"),
    "no-break space": ("training.steps =\u00a07", "U+00A0 (no-break space)"),
    "zero width": ("\u200b[job]", "U+200B (zero width space)"),
    "dash": ("validation.steps = \u20131", "typographic dash"),
    "backslash": ('training.dataset = "C:\\Users\\me"', "a backslash in double quotes"),
    "another backslash": ('training.dataset = "my\\data"', "a backslash in double quotes"),
    "backslash that is an escape": ('training.dataset = "my\\texts"', "has a backslash, or a control character"),
    "backslash in single quotes": ("training.dataset = 'my\\texts'", "write / between folders"),
    "True": ("checkpoint.enable = True", "write true in place of True"),
    "no": ("checkpoint.enable = no # yet", "write false in place of no"),
    "None": ("debug.seed = None", "leave the key out"),
    "bare word": ("model.name = llama3", 'write "llama3"'),
    "no zero": ("optimizer.lr = .5", "write 0.5"),
    "decimal comma": ("optimizer.lr = 0,5", "decimal point"),
    "colon": ("[training]\nsteps: 7", "= in place of the colon"),
    "INI comment": ("; steps\n", "a comment begins with #"),
    "Markdown": ("```toml\n[job]\n```\n", "Markdown fence"),
    "YAML": ("# run\ntraining:\n  steps: 7\n", "this is YAML"),
    "JSON": ('{"training": {"steps": 7}}', "this is JSON"),
    "Python": ("from torchtitan.trainer import Trainer\n", "Configs of torchtitan 0.3"),
    "large": ("#" * (MAX_BYTES + 1), "larger than 1 MiB"),
    "nested": ("a = " + "[" * 5000, "nested more than 16 deep"),
    "dotted": ("a" + ".a" * 100_000 + " = 1", "more than 16 parts"),
    "digits": ("training.steps = " + "9" * 5000, "more than 100 characters"),
    "hexadecimal digits": ("training.steps = 0x" + "f" * 5000, "more than 100 characters"),
    "seconds": ("recovery.hang_timeout_s = 1e308", "fewer than 2^63 seconds"),
    "long string": (f'scheduler.ssh_command = "{"a" * 70_000}"', "at most 65,536 characters"),
    "long path": (f'job.dump_folder = "{"a/" * 3000}"', "more than 4,096 characters"),
    "open quotes": ('a = "' + '\\"' * 100_000, "this is not valid TOML"),
}


@pytest.mark.parametrize(("content", "cause"), CAUSES.values(), ids=CAUSES.keys())
def test_a_file_that_is_not_toml_is_refused_with_the_cause(tmp_path, content, cause):
    file = tmp_path / "run.toml"
    file.write_bytes(content if isinstance(content, bytes) else content.encode())
    with pytest.raises(ConfigError) as caught:
        load_config(file, {}, {})
    assert str(caught.value).startswith(str(file))
    assert cause in str(caught.value)


def test_limits_do_not_apply_to_strings_and_comments(tmp_path):
    text = "[" * 50 + "a." * 50 + "9" * 200
    (tmp_path / "run.toml").write_text(f"# {text}\njob.description = '{text}'", encoding="utf-8")
    assert load_config(tmp_path / "run.toml", {}, {}).config.job.description == text


def test_a_folder_is_answered_with_a_config_in_it(tmp_path):
    (tmp_path / "config.toml").touch()
    with pytest.raises(ConfigError, match=r"this is a folder; name a TOML config, such as .*/config\.toml"):
        load_config(tmp_path, {}, {})


def test_a_python_config_is_answered_with_what_to_do(tmp_path):
    with pytest.raises(ConfigError, match=r"registry\.py: this is a Python file.* write its settings into a TOML file"):
        load_config(tmp_path / "config_registry.py", {}, {})
