"""Answers to unknown commands and flags, above all to those that other training tools have."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Sequence

import click

from elastic_train.config.errors import nearest
from elastic_train.config.torchtitan_names import old_name_error

PROGRAM = "elastic-train"
CONFIG_FLAGS = ("config", "config_file", "job.config_file", "c")
"""Flags by which other tools take their config."""

_COMMANDS = {
    **dict.fromkeys(("train", "start", "launch", "fit", "pretrain"), "run"),
    **dict.fromkeys(("resume", "continue"), "run --resume outputs/latest"),
    **dict.fromkeys(("ls", "ps", "runs", "queue"), "list"),
    **dict.fromkeys(("kill", "cancel", "down"), "stop"),
    **dict.fromkeys(("logs", "log", "tail", "attach"), "watch"),
    **dict.fromkeys(("new", "config", "create"), "init"),
    **dict.fromkeys(("resize", "grow", "shrink"), "scale"),
    "save": "checkpoint",
    "check": "doctor",
    **dict.fromkeys(("check_device", "check-gpu", "selftest"), "check-device"),
    "help": "--help",
    "version": "--version",
}
_KEYS = {
    **dict.fromkeys(("nproc_per_node", "nproc", "num_processes", "gpus", "ngpu"), "orchestrator.procs_per_replica"),
    **dict.fromkeys(("nnodes", "num_machines", "nodes"), "orchestrator.replicas"),
    **dict.fromkeys(("data", "dataset"), "training.dataset"),
    **dict.fromkeys(("steps", "max_steps"), "training.steps"),
    **dict.fromkeys(("size", "model"), "model.flavor"),
    "tokenizer": "model.hf_assets_path",
    "learning_rate": "optimizer.lr",
    "batch_size": "training.local_batch_size",
    "output_dir": "job.dump_folder",
    "scheduler": "scheduler.kind",
}


def command_line(*words: object) -> str:
    """Return a command of this program, quoted for a shell."""
    return shlex.join([PROGRAM, *map(str, words)])


def unknown_command(name: str, known: Iterable[str]) -> str:
    """Return the error message for a command that does not exist."""
    if name.endswith(".toml"):
        return f"{name} is not a command, did you mean {command_line('run', name)}?"
    meant = _COMMANDS.get(name) or nearest(name, known)
    return f"{name} is not a command" + (f", did you mean {PROGRAM} {meant}?" if meant else f"; see {PROGRAM} --help")


def unknown_flag(flag: str, ctx: click.Context) -> str:
    """Return the error message for a flag that the context's command does not have."""
    options = [param for param in ctx.command.get_params(ctx) if isinstance(param, click.Option)]
    known, name = (
        [_bare(spelling) for option in options for spelling in option.opts if spelling.startswith("--")],
        _bare(flag),
    )
    meant = _KEYS[name] if _KEYS.get(name) in known else nearest(name, known)
    hint = f", did you mean --{meant}?" if meant else f"; see {ctx.command_path} --help"
    return f"{flag} is not a known flag{hint}"


def foreign_flag(flag: str, arguments: Sequence[str], command: str) -> str | None:
    """Return the error message for a flag of torchtitan or of a launcher that has no counterpart; else None."""
    name = _bare(flag)
    if name == "module" or (name in CONFIG_FLAGS and _value("module", arguments) is not None):
        return (
            "--module and --config select a Python config of torchtitan 0.3, and this program reads TOML: write a "
            f"config with {PROGRAM} init, and move your settings into it (docs/configuration.md)"
        )
    if name in CONFIG_FLAGS:
        return f"CONFIG comes without a flag: {command_line(command, _value(name, arguments) or 'CONFIG')}"
    advice = old_name_error(name)
    return f"{flag}: {advice}" if advice else None


def _value(name: str, arguments: Sequence[str]) -> str | None:
    """Return the text that follows a flag; None if the flag is not given."""
    for word, following in zip(arguments, [*arguments[1:], ""], strict=True):
        flag, _, value = word.partition("=")
        if flag.startswith("-") and _bare(flag) == name:
            return value or following
    return None


def _bare(flag: str) -> str:
    return flag.lstrip("-").replace("-", "_")
