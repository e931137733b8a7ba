"""Commands for the model that a run has trained."""

from __future__ import annotations

from pathlib import Path

import click

from elastic_train.cli.config_flags import FOLDER
from elastic_train.number_flags import FiniteFloat


@click.command("export", short_help="Writes the model for other tools.")
@click.argument("run_dir", type=FOLDER)
@click.option("--to", type=click.Choice(["hf"]), default="hf", show_default=True, help="Format: Hugging Face's.")
@click.option("--out", type=FOLDER, required=True, metavar="DIR", help="Folder to write, empty or not there yet.")
@click.option("--step", type=click.IntRange(min=0), help="Of which snapshot. [default: the newest that is sound]")
@click.option(
    "--dtype",
    type=click.Choice(["float32", "bfloat16", "float16"]),
    help="Type of the weights. [default: the snapshot's]",
)
def export_model(run_dir: Path, to: str, out: Path, step: int | None, dtype: str | None) -> int:
    """Writes the model of the run in RUN_DIR for other tools: weights, config and tokenizer.

    The run may still be going on.
    """
    from elastic_train.observe.status import find_run

    write_weights(find_run(run_dir), out, step, dtype)
    return 0


@click.command(short_help="Lets a model write on, for a quick look.")
@click.argument("model", type=FOLDER)
@click.option("--prompt", default="", help="What it goes on from. [default: nothing]")
@click.option("--max_new_tokens", type=click.IntRange(min=1), default=100, show_default=True, help="How long.")
@click.option(
    "--temperature",
    type=FiniteFloat(min=0.0),
    default=0.8,
    show_default=True,
    help="How freely it draws each token; 0: it takes the likeliest.",
)
@click.option(
    "--top_k", type=click.IntRange(min=0), default=50, show_default=True, help="Among how many it draws; 0: all."
)
@click.option(
    "--seed", type=click.IntRange(0, 2**32 - 1), default=0, show_default=True, help="What the draws begin from."
)
def generate(model: Path, prompt: str, max_new_tokens: int, temperature: float, top_k: int, seed: int) -> int:
    """Lets MODEL write on, for a quick look: a run's folder, or a model in Hugging Face's format."""
    from contextlib import ExitStack
    from tempfile import TemporaryDirectory

    from elastic_train.observe.status import find_run
    from elastic_train.replica.weights import generate as generation

    with ExitStack() as stack:
        if not (model / "config.json").is_file():
            run_dir, model = find_run(model), Path(stack.enter_context(TemporaryDirectory(prefix="elastic-train-")))

            from elastic_train.replica.weights.export import export

            export(run_dir, model)
        generation.generate(
            model, prompt, max_new_tokens=max_new_tokens, temperature=temperature, top_k=top_k, seed=seed
        )
    return 0


def write_weights(run_dir: Path, out: Path, step: int | None = None, dtype: str | None = None) -> None:
    """Writes the model of a run to `out` in Hugging Face's format, and says so."""
    from elastic_train.observe.messages import size
    from elastic_train.replica.weights.export import export

    exported = export(run_dir, out, step=step, dtype=dtype)
    for note in exported.passed:
        click.echo(f"note: {note}")
    what = f"the model of step {exported.snapshot.facts.step}, {size(exported.size)} in {exported.dtype}"
    click.echo(f"{out}: {what}")


COMMANDS = (export_model, generate)
