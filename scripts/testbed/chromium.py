"""Start the installed Chromium for tests, benchmarks and screenshots.

None is downloaded. Debian's package is `chromium`.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager

from playwright.sync_api import Browser, sync_playwright

_NAMES = ("chromium", "chromium-browser", "google-chrome")


class NoChromium(Exception):
    """There is none on PATH."""


@contextmanager
def chromium() -> Iterator[Browser]:
    """A headless browser. Raises NoChromium."""
    program = next((path for name in _NAMES if (path := shutil.which(name))), None)
    if program is None:
        raise NoChromium("no chromium on PATH: apt-get install chromium")
    with sync_playwright() as playwright:
        # Chromium's sandbox does not work as root.
        browser = playwright.chromium.launch(executable_path=program, chromium_sandbox=os.geteuid() != 0)
        try:
            yield browser
        finally:
            browser.close()
