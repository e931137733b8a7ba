"""The runs that the releases stored."""

import tarfile
from pathlib import Path

RELEASED = Path(__file__).parents[1] / "released"
FIRST, SECOND, THIRD = RELEASES = ("98c3b20", "571285d", "a4e73637")


def unpack_run(release: str, folder: Path) -> Path:
    """Unpack the run of a release into `folder`, and give the run's folder.

    The later releases' runs have their data/ beside them, and continued.json: what that release did after `--resume`.
    The third's has its tokenizer/ there too.
    """
    with tarfile.open(RELEASED / release / "run.tar.xz") as archive:
        # Python has filters from 3.11.4 on, and Debian 12 has 3.11.2.
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(folder)
    return folder if release == FIRST else folder / "run"
