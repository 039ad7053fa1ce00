"""A documented method that a subclass may override is still called as 0.10.0 and later releases called it."""

import itertools
import json
import re
from pathlib import Path

import pytest

from flwr_robustcomp.simulations import Scenario, run_scenario
from tests.releases import objects, stored, surface
from tests.releases.conftest import PEERS

HERE = Path(__file__).parent

BYPASSED = ("Arraywise.accumulate", "L1Sign.accumulate", "L1Sign.columns")
"""A rule other than the plain mean gets decoded updates once arrays are clipped, and these tests subclass the mean too."""


def released_methods(release):
    """Yield the path, class, name and released parameters of each method of each released class, inherited ones included."""
    own, bases = {}, {}
    for line in (HERE / release / "documented.txt").read_text("utf-8").splitlines():
        kind, path, detail = f"{line} ".split(" ", 2)
        words = detail.strip().split(", ") if detail.strip() else []
        if kind == "bases":
            bases[path] = words
        elif kind == "call" and "." in path.partition(":")[2]:
            own.setdefault(path.rpartition(".")[0], {})[path.rpartition(".")[2]] = words
    for path in own.keys() | bases.keys():
        try:
            owner = surface.resolve(path)
        except (AttributeError, ImportError):  # test_released_surface.py notices those that are gone
            continue
        methods = {name: words for base in reversed([path, *bases.get(path, ())]) for name, words in own.get(base, {}).items()}
        yield from ((path, owner, name, words) for name, words in methods.items())


def unfit_calls(released, current):
    """Yield the parameters with which a call that fits the current signature can fail on an override with the released one."""
    before, now = (dict(word.partition("=")[::2] for word in words) for words in (released, current))
    places_before, places_now = ([*itertools.takewhile(lambda name: name[0] != "*", names)] for names in (before, now))
    for name, default in now.items():
        if name[0] == "*":
            continue
        by_name = name in before or "**" in before
        by_place = name not in places_now or places_now.index(name) < len(places_before) or "*args" in before
        if not (by_name and by_place) or (default and before.get(name) == ""):
            yield name


@pytest.mark.parametrize(
    ("released", "current"),
    [("a", "a, b=1"), ("a", "a, *, b=1"), ("a, *, b=1", "a, b=1"), ("a, b", "a, b=1"), ("a, **", "a, b=1, **"), ("a", "b")],
)
def test_each_kind_of_unfit_call_is_noticed(released, current):
    assert list(unfit_calls(released.split(", "), current.split(", "))) == ["b"]


@pytest.mark.parametrize("peer", PEERS)
def test_every_method_serves_its_released_overrides(peer):
    unfit = {}
    for path, owner, name, before in released_methods(peer):
        if hasattr(owner, name):  # test_released_surface.py notices those that are gone
            unfit[f"{path}.{name}"] = sorted(unfit_calls(before, surface.parameters(getattr(owner, name))))
    assert {path: names for path, names in unfit.items() if names} == {}


@pytest.mark.slow
@pytest.mark.parametrize("kept", PEERS, indirect=True)
def test_the_overrides_that_the_release_called_are_still_called(kept):
    lost, seen = set(), set()
    for name, called in kept.overrides.items():
        if set(called) - seen and name not in ("replica", "quantised"):  # these downlinks called Drive and Eden
            lost |= set(called) - set(objects.called_overrides(objects.TABLES[name]))
            seen |= set(called)
    documented = {f"{owner.__name__}.{name}" for _, owner, name, _ in released_methods(kept.name)}
    assert not " ".join(sorted(lost & documented - {*BYPASSED}))


@pytest.mark.slow
@pytest.mark.parametrize("release", PEERS, indirect=True)
def test_the_extensions_in_the_releases_manual_give_its_curves(release, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    for module in tmp_path.glob("*.py"):  # modules and scenarios are cached by name
        module.rename(module.with_stem(f"{module.stem}_{release.name}"))
    assert release.extensions
    for case in release.extensions:
        text = re.sub(r"(?<=\w):(?=\w)", f"_{release.name}:", json.dumps(case["fields"]))
        assert stored.curve(run_scenario(Scenario.parse(json.loads(text)))) == pytest.approx(case["curve"], rel=1e-5)
