"""Add to a build what a checkout has beside the package: the commit, and the example configs."""

import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

BUILD_FILE = "elastic_train/build.txt"
"""``elastic_train/release.py`` reads the version from it."""


class BuildHook(BuildHookInterface):
    """Serves wheels and source archives. An editable install reads both from the checkout."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version == "editable":
            return
        # A source archive has the file already.
        if not Path(self.root, BUILD_FILE).exists():
            # Outside the checkout, which may be read-only. The folder lasts as long as this object.
            self._folder = tempfile.TemporaryDirectory()
            file = Path(self._folder.name, "build.txt")
            file.write_text(f"{self.metadata.version}\n", encoding="utf-8")
            build_data["force_include"][str(file)] = BUILD_FILE
        if self.target_name == "wheel":
            for config in Path(self.root, "configs").iterdir():
                build_data["force_include"][str(config)] = f"elastic_train/configs/{config.name}"
