"""The architecture page sends a reader to definitions that exist, in the order in which a round calls them."""

import re
import sys
from pathlib import Path

from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import configured_strategy
from tests.support.federation import Federation

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "flwr_robustcomp"
PAGE = (ROOT / "docs/contributing/architecture.md").read_text("utf-8")
ROUND = PAGE.split("\n## ")[1]


def stops(text):
    return re.findall(r"^\| `(\S+\.py)` \| `([\w.]+)` \|", text, re.MULTILINE)


def test_each_stop_exists():
    assert len(stops(PAGE)) > len(stops(ROUND)) > 0
    for file, name in stops(PAGE):
        assert re.search(rf"(def|class) {name.split('.')[-1]}\b", (PACKAGE / file).read_text("utf-8")), (file, name)


def test_each_class_that_the_round_names_exists():
    source = "\n".join(file.read_text("utf-8") for file in PACKAGE.rglob("*.py"))
    assert set(re.findall(r"`([A-Z]\w+)", ROUND)) - set(re.findall(r"^class (\w+)", source, re.MULTILINE)) == set()


def test_a_round_calls_the_stops_in_their_order():
    waiting = [(PACKAGE / file, name) for file, name in stops(ROUND)]

    def follow(frame, event, _):
        code = frame.f_code
        if event == "call" and waiting and code.co_qualname == waiting[0][1] and waiting[0][0].samefile(code.co_filename):
            waiting.pop(0)

    federation = Federation(bits="auto")
    strategy = configured_strategy(FedAvg(fraction_evaluate=0.0), federation.config)
    sys.setprofile(follow)
    try:
        federation.run(rounds=1, strategy=strategy)
    finally:
        sys.setprofile(None)
    assert waiting == []
