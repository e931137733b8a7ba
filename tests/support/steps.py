"""Runs the generators of the training loop."""

from collections.abc import Callable
from typing import Any


def run_through(passes: Any, run_pass: Callable[[Any], Any] = lambda next_pass: None) -> Any:
    """Answer each pass by ``run_pass``, and return the generator's result."""
    try:
        next_pass = next(passes)
        while True:
            next_pass = passes.send(None if next_pass is None else run_pass(next_pass))
    except StopIteration as stop:
        return stop.value
