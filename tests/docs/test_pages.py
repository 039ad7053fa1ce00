"""Every code block of README.md and docs/ does what it says: Python runs, TOML is valid, commands parse and many are run."""

from __future__ import annotations

import importlib
import sys
import tomllib
from pathlib import Path
from typing import Any

import pytest
from flwr.clientapp.mod import fixedclipping_mod

from benchmarks.apps.folders import changed_lines
from flwr_robustcomp import Arraywise, CompressionMod, Settings, to_arrays
from flwr_robustcomp.component import flatten
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.simulations.scenario import Scenario
from flwr_robustcomp.simulations.scenario.suite import Suite
from tests.docs.blocks import PAGES, ROOT, Block, blocks_of
from tests.docs.commands import agrees, check, lines, run
from tests.support.apps import app, gaussian_model
from tests.support.effort import EXHAUSTIVE
from tests.support.quickstart import QUICKSTART

COMMANDS_RUN = {"docs/guide/simulate.md", "docs/reference/operations.md", "docs/reference/extending.md"}
"""Pages whose `robustcomp` commands are run, in a folder that holds the files that their blocks name."""

SHORTER = {
    ("docs/guide/simulate.md", "run"): ["--set", "rounds=2"],
    ("docs/guide/simulate.md", "compare"): ["--set", "rounds=2", "--set", "seeds=[0]"],
}
"""Further arguments of a page's commands, except in an exhaustive run. Figures are not compared."""


@pytest.mark.slow
@pytest.mark.parametrize("page", [page for page in PAGES if blocks_of(page)])
def test_every_block(page, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    scope, printed = {}, ""
    for block in blocks_of(page):
        if block.file:
            Path(block.file).write_text(block.text, encoding="utf-8")
        match block.language:
            case "python":
                _run_python(block, scope, monkeypatch)
            case "toml":
                _validate(block)
            case "sh":
                printed = _shell(block)
            case "text" | "diff":
                assert page not in COMMANDS_RUN or agrees(block.text, printed), f"{block} is not in:\n{printed}"
            case other:
                pytest.fail(f"{block}: unknown language {other!r}")


def _run_python(block: Block, scope: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    """Run a block in the page's namespace; one that is a file is imported, as a scenario would import it."""
    if block.file:
        name = block.file.removesuffix(".py")
        monkeypatch.setitem(sys.modules, name, None)  # restored to absent afterwards
        del sys.modules[name]
        scope.update(vars(importlib.import_module(name)))
        return
    code = compile("\n" * (block.line - 1) + block.text, str(ROOT / block.page), "exec")  # tracebacks name the page's line
    exec(code, scope)


def _validate(block: Block) -> None:
    """A suite, a scenario or a part of one, or a table of a run config: whatever it is, it is accepted."""
    data = tomllib.loads(block.text)
    if "strategies" in data:
        Suite.model_validate(data).cells()
    elif "robustcomp" in data or "tool" in data:
        config = data if "robustcomp" in data else data["tool"]["flwr"]["app"]["config"]
        Settings.from_run_config(flatten(config))
    else:
        Scenario.parse(data)


def _shell(block):
    if block.page == "docs/reference/deployment.md":  # a bash script that starts servers
        return ""
    printed = ""
    for words in lines(block.text):
        check(words)
        if words[0] == "robustcomp" and block.page in COMMANDS_RUN and words[1] != "report":  # slow, and tested elsewhere
            if not EXHAUSTIVE:
                words += SHORTER.get((block.page, words[1]), [])
            printed += run(words)
    return printed


@pytest.mark.parametrize("page", ["README.md", "docs/guide/start.md"])
def test_the_diffs_are_those_between_the_quickstarts(page):
    shown = [block.text.splitlines() for block in blocks_of(page) if block.language == "diff"]
    assert shown == [[f" # {name}", *changed_lines(QUICKSTART)[name]] for name in ("client_app.py", "server_app.py")]


@pytest.mark.parametrize(
    "line",
    [
        "robustcomp run first.toml --engin ray",
        "robustcomp advise --nodes many --byzantine 1 --compressor sign",
        "robustcomp adviser",
        "make everything",
        "pip install '.[gpu]'",
        "curl example",
    ],
)
def test_a_command_that_does_not_exist_is_found(line: str) -> None:
    (words,) = lines(line)
    with pytest.raises(Exception, match=r".") as caught:
        check(words)
    assert not isinstance(caught.value, FileNotFoundError)


def test_output_is_compared_by_its_words_and_not_its_figures() -> None:
    assert agrees("a 90.8% of 1,000", "x\na   90.7% of 1,000\n")
    assert agrees("a 90.8% of 1,000", "a 80.8% of 999")
    assert not agrees("a 90.8% of 1,000", "a nan% of 1,000")
    assert not agrees("a 90.8% of 1,000", "b 90.8% of 1,000")


def test_the_private_threshold_of_the_privacy_page_trains():
    scope = {}
    exec("\n".join(block.text for block in blocks_of("docs/reference/privacy.md")), scope)
    client = app(lambda w: {name: tensor - 1 for name, tensor in w.items()}, [CompressionMod(Arraywise()), fixedclipping_mod])
    with InProcessGrid(client, 10) as grid:
        assert scope["run"](grid, to_arrays(gaussian_model())).train_metrics_clientapp[3]["robustcomp.kept"] == 8
