"""Any input to the config's parsers ends in a value, or in an error with a sentence."""

import contextlib
import re

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from elastic_train.config import ConfigError, FaultSpec, load_config, to_toml
from elastic_train.config.keys import keys, value_text
from elastic_train.config.load import MAX_PROBLEMS, VARIABLES
from elastic_train.config.scheduler import kubernetes_forms as forms
from elastic_train.config.scheduler.host_list import MAX_HOSTS, expand
from elastic_train.config.scheduler.slurm_checks import time_limit_s
from elastic_train.config.torchtitan_names import REMOVED, RENAMED

quick = settings(max_examples=80, derandomize=True, database=None)

PIECES = [
    *"[]{}\"'\\#=.,:;@/-~$ \n\0019a\u00b2\u0663\u00a0\u201c",
    *('"""', "0x", "9" * 5000, "true", "kill", "0.0@", "10.0.0.", "[1-3]", "Gi", "job", "[training]\n", "steps = "),
]
texts = st.lists(st.sampled_from(PIECES), max_size=10).map("".join) | st.text(max_size=20)
numbers = st.sampled_from([-1, 0, 1, 2, 8, 2**31, 2**63 - 1, 10**99, 1e-320, 0.5, 9e18, 1e308, float("nan")])
values = numbers | st.booleans() | texts | st.lists(texts | st.lists(texts, max_size=2), max_size=3)
SCHEDULERS = [
    {},
    {"scheduler.kind": "ssh", "scheduler.hosts": "a"},
    {"scheduler.kind": "slurm"},
    {"scheduler.kind": "kubernetes", "scheduler.kubernetes.image": "image"},
    {"scheduler.kind": "skypilot"},
]


@st.composite
def entries(draw):
    """A key and a value that mostly has its type, so that the checks between keys are reached."""
    key = draw(st.sampled_from(list(keys().values())))
    fitting = {bool: st.booleans(), str: texts, tuple: st.lists(texts, max_size=3)}.get(type(key.default), numbers)
    return key.path, value_text(draw(fitting))


@pytest.fixture(scope="module")
def file(tmp_path_factory):
    return tmp_path_factory.mktemp("fuzz") / "run.toml"


def ends_well(file, content, flags, environ):
    """A config loads back equal from its stored form. An error is a few printable lines."""
    file.write_bytes(content)
    try:
        config = load_config(file, flags, environ).config
    except ConfigError as error:
        lines = str(error).split("\n")
    else:
        file.write_text(to_toml(config), encoding="utf-8")
        assert load_config(file, {}, {}).config == config
        return
    assert len(lines) <= MAX_PROBLEMS + 1
    assert all(line.isprintable() and re.search(r"\w+ \w+", line) for line in lines)


@quick
@given(st.binary(max_size=30) | texts.map(str.encode))
def test_any_file_loads_or_is_refused(file, content):
    ends_well(file, content, {}, {})


@quick
@given(st.dictionaries(st.sampled_from([*keys(), *RENAMED, *REMOVED]), values, max_size=3), st.booleans())
def test_any_values_in_a_file_load_or_are_refused(file, settings, with_aliases):
    lines = [f"{key} = {value_text(value)}\n" for key, value in settings.items()]
    ends_well(file, "".join(lines).encode(), {"fault_tolerance.enable": str(with_aliases)}, {})


@quick
@given(st.sampled_from(SCHEDULERS), st.lists(entries(), max_size=3))
@example({}, [("recovery.hang_timeout_s", "9e18")])
def test_any_flags_of_the_right_type_load_or_are_refused(file, scheduler, flags):
    ends_well(file, b"", scheduler | dict(flags), {})


@quick
@given(st.sampled_from(list(keys())), st.sampled_from(list(VARIABLES)), texts | st.just("\udcff"))
@example("job.description", "TORCHFT_LIGHTHOUSE", "\udcff")
def test_any_text_in_a_flag_or_a_variable_loads_or_is_refused(file, key, variable, text):
    ends_well(file, b"", {key: text}, {})
    ends_well(file, b"", {}, {variable: text})


@quick
@given(st.lists(texts, max_size=3))
def test_any_host_list_expands_to_valid_hosts_or_is_refused(entries):
    try:
        hosts = expand(entries)
    except ConfigError:
        return
    assert len(hosts) <= MAX_HOSTS
    assert expand(hosts) == hosts
    assert not any(re.search(r"^-|\s", host) for host in hosts)


@quick
@given(texts | st.builds("{}.0@{}:kill".format, texts, st.integers(0)))
def test_any_fault_reads_back_or_is_refused(text):
    with contextlib.suppress(ConfigError):
        fault = FaultSpec.parse(text)
        assert FaultSpec.parse(str(fault)) == fault


@quick
@given(texts, st.sampled_from([forms.resource, forms.label, forms.toleration, forms.volume]))
@example("gpu=1", forms.resource)
@example("nvidia.com/gpu=0.5", forms.resource)
def test_any_kubernetes_form_parses_or_is_refused_with_the_right_form(text, form):
    complaint = "write "
    try:
        form(text)
    except ValueError as error:
        complaint = str(error)
    assert complaint.startswith(("write ", "name cpu, ", "request a whole number"))


@quick
@given(texts)
def test_any_slurm_time_gives_seconds_or_none(text):
    seconds = time_limit_s(text)
    assert seconds is None or (text.isascii() and float(seconds) >= 0)
