"""Reading back what a rich console has printed into memory."""

import io

from rich.console import Console

from elastic_train.observe.terminal import Output


def written_to(console: Console) -> str:
    """The text of a console whose file is a StringIO, also after a view has wrapped that file."""
    file: object = console.file
    while isinstance(file, Output):
        file = file.stream
    assert isinstance(file, io.StringIO)
    return file.getvalue()
