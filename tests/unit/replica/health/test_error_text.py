"""An error of several lines is named by its type and first line, not by the advice that ends it."""

import textwrap
import traceback

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from monarch.actor import ActorError

from elastic_train.replica.health.error_text import first_line, last_words, one_line
from tests.support.mutations import damaged, fuzz

ADVICE = (
    "CUDA kernel errors might be asynchronously reported at some other API call.\n"
    "Compile with `TORCH_USE_CUDA_DSA` to enable device-side assertions.\n"
)
NAMED = "RuntimeError: CUDA error: misaligned address"


def raised() -> RuntimeError:
    try:
        try:
            raise KeyError("an earlier one")
        except KeyError as earlier:
            raise RuntimeError(f"CUDA error: misaligned address\n{ADVICE}") from earlier
    except RuntimeError as error:
        return error


TRACEBACK = "".join(traceback.format_exception(raised()))


@pytest.mark.parametrize(
    ("error", "line"),
    [
        (raised(), NAMED),
        (ActorError(raised()), NAMED),
        (ActorError(ActorError(raised())), NAMED),
        (OSError(f"an actor has failed:\n{textwrap.indent(TRACEBACK, '    ')}"), NAMED),
        (ValueError("\n\n  after blank lines  \nmore"), "ValueError: after blank lines"),
        (TimeoutError(), "TimeoutError"),
    ],
)
def test_an_exception_is_named_by_its_type_and_first_line(error: Exception, line: str) -> None:
    assert one_line(error) == line


def test_an_error_of_the_compiler_names_what_its_backend_raised() -> None:
    def backend(*_: object) -> None:
        raise raised()

    with pytest.raises(Exception, match="TORCHDYNAMO_VERBOSE") as failure:
        torch.compile(lambda x: x + 1, backend=backend)(torch.ones(1))  # type: ignore[call-overload]

    assert one_line(failure.value) == f"BackendCompilerFailed: backend='backend' raised: {NAMED}"


@pytest.mark.parametrize(
    ("output", "line"),
    [
        (f"2026-01-01 10:00:00,000 I worker: up\n{TRACEBACK}", NAMED),
        (f"{TRACEBACK}2026-01-01 10:00:00,000 E worker: no room\n", "2026-01-01 10:00:00,000 E worker: no room"),
        ("Welcome\nsh: python: not found\n\n", "sh: python: not found"),
        ("", ""),
    ],
)
def test_a_program_ends_with_its_exception_or_its_last_line(output: str, line: str) -> None:
    assert last_words(output) == line


@fuzz()
@given(st.text() | damaged(TRACEBACK.encode()).map(lambda data: data.decode(errors="replace")))
def test_fuzz_any_text_gives_one_line(text: str) -> None:
    for line in (one_line(ValueError(text)), first_line(text), last_words(text)):
        assert len(line.splitlines()) <= 1
