import re

import pytest

from elastic_train.event_types import CAUSES, EVENTS
from elastic_train.observe import messages
from scripts.docs_site import ROOT


@pytest.mark.parametrize(
    ("section", "names", "known"), [("Causes", CAUSES, CAUSES), ("Events", messages.SHOWN_EVENTS, EVENTS.keys())]
)
def test_the_guide_explains_every_cause_and_console_event(section, names, known):
    page = (ROOT / "docs" / "operations.md").read_text()
    text = page.partition(f"\n## {section}\n")[2].partition("\n## ")[0]
    explained = set(re.findall(r"^\| `(\w+)` \|", text, re.MULTILINE))
    assert names <= explained <= known
