"""The files and definitions that the architecture page sends a reader to exist."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]


def test_each_stop_of_the_default_path_exists():
    stops = re.findall(
        r"^\| `(\S+\.py)` \| `(\w+)` \|", (ROOT / "docs/contributing/architecture.md").read_text("utf-8"), re.MULTILINE
    )
    assert stops
    for file, name in stops:
        assert re.search(rf"(def|class) {name}\b", (ROOT / "flwr_robustcomp" / file).read_text("utf-8")), (file, name)
