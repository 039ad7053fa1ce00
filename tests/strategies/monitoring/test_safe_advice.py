"""Every line that the log can suggest is safe to follow, also where a site has a bug."""

import ast
import logging
import random
import re
import tomllib
from dataclasses import replace

import pytest

from flwr_robustcomp.defence import budget as filtering
from tests.docs.blocks import ROOT
from tests.support.effort import effort
from tests.support.sites import BUGS, HONEST, Site, Sites

NOISE = 0.03
"""Two runs that differ only in which sound updates they clip can differ by so much accuracy."""

SITES = BUGS | {
    "no bug": HONEST,
    "rare images": Site(turned=True),
    "fourfold rate": Site(rate=4),
    "tiny rate": Site(rate=0.01),
    "eightfold inputs": Site(scale=8),
    "tiny inputs": Site(scale=1 / 255),
}


def setting(sites, match):
    """Paste the line into the run config."""
    ((section, values),) = tomllib.loads(match[0])["robustcomp"].items()
    return replace(sites, table=sites.table | {section: sites.table.get(section, {}) | values})


def clean_examples(sites, match):
    return replace(sites, root=(HONEST, Site(turned=sites.odd[0].turned)))


def strategy(**values):
    return lambda sites, match: replace(sites, table=sites.table | {"strategy": values})


ADVICE = {
    "trust": (r'robustcomp\.strategy\.roster = ".*"', setting),
    "sizes": (r'robustcomp\.strategy\.weighting = "examples"', setting),
    "root": ("root=", clean_examples),
    "root for sizes": ("root=", clean_examples),
    "add to the root": ("add clean examples", clean_examples),
    "remove trust": ("Remove its trust", strategy()),
    "default filters": ("default rule and filters", strategy()),
    "more nodes": ("Sample more nodes", lambda sites, match: replace(sites, sampled=0)),
    "set trim": ("set trim to", strategy(rule="trimmed-mean", filters=[], trim=1)),
    "wait": (r"robustcomp\.arrivals\.straggler_factor = 0", setting),
    "asynchronous": (r"robustcomp\.arrivals\.asynchronous = true", setting),
    "reply": (r'robustcomp\.reply = "update"', lambda sites, match: replace(sites, table={"reply": "update"})),
    "reply of the root": (r"pass TrustedRoot", lambda sites, match: replace(sites, root_reply="update")),
    "begin": (r"wrap strategy\.begin\(grid\)", lambda sites, match: replace(sites, own_grid="around begin")),
    "state folder": (r"robustcomp\.state_folder", lambda sites, match: replace(sites, forgets=False)),
}
"""Each line that a running federation can get: how to find it in the log, and how to follow it."""

SLOW = Sites(seconds=(90, *[8] * 5))
SITUATIONS = {
    "trust": (Sites(rate=0.03, sizes=(200,) * 6, table={"strategy": {"strict": True}}), "fourfold rate"),
    "sizes": (Sites(sizes=(800, *[48] * 6), rounds=24), "no bug"),
    "root": (Sites(), "rare images"),
    "root for sizes": (Sites(sizes=(800, *[48] * 6)), "no bug"),
    "add to the root": (Sites(root=(HONEST,)), "rare images"),
    "remove trust": (Sites(table={"strategy": {"roster": "{partition-0.trusted = true}"}}), "input scale"),
    "default filters": (Sites(sizes=(96,) * 6, table={"strategy": {"filters": "multi-krum", "trim": 1}}), "no bug"),
    "more nodes": (Sites(sampled=2), "input scale"),
    "set trim": (Sites(table={"strategy": {"rule": "trimmed-mean", "filters": [], "trim": 0}}), "labels"),
    "wait": (SLOW, "labels"),
    "asynchronous": (SLOW, "input scale"),
    "reply": (Sites(updates=True), "input scale"),
    "reply of the root": (Sites(updates=True, table={"reply": "update"}, root=(HONEST,)), "labels"),
    "begin": (Sites(seconds=SLOW.seconds[::-1], own_grid="around the grid", table={"arrivals": {"surplus": 1}}), "labels"),
    "state folder": (Sites(forgets=True, frozen=20_000), "labels"),
}
"""For each line, a federation in which it is given, and what site 0 does when it certainly is."""

SETUP = ("reply", "reply of the root", "begin", "state folder")
"""These lines mend the run's set-up."""

EARLY = ("trust", "remove trust", "more nodes", "set trim", "asynchronous", *SETUP)
"""These lines come soon enough for a short run."""

PAIRS = [(line, site) for line in SITUATIONS for site in SITES]
CASES = [
    *((line, trigger) for line, (_, trigger) in SITUATIONS.items()),
    ("sizes", "tiny inputs"),
    ("sizes", "model not loaded"),
    ("root", "input scale"),
    *random.Random(0).sample(PAIRS, effort(1, len(PAIRS))),
]


@pytest.mark.slow
@pytest.mark.parametrize(("line", "site"), CASES)
def test_following_a_line_makes_the_run_no_worse(line, site, caplog):
    caplog.set_level(logging.INFO, "flwr")
    filtering._warn.cache_clear()  # it warns once in a process
    sites, trigger = SITUATIONS[line]
    sites = replace(sites, odd={0: SITES[site]}, rounds=sites.rounds - effort(5, 0) * (line in EARLY))
    _, before = sites.run()
    matches = {name: re.search(ADVICE[name][0], caplog.text) for name in (line, "trust")}  # no situation may mislead into trust
    assert matches[line] or site != trigger
    others = [*OTHERS, *(ADVICE[name][0] for name in SETUP if name != line)]
    assert not re.search("|".join(others), caplog.text), "a site's bug is blamed on the set-up"
    for name, match in matches.items():
        if match and (advised := ADVICE[name][1](sites, match)):
            assert advised.run()[1] > before - NOISE


@pytest.mark.slow
@pytest.mark.parametrize("site", ["input scale", "labels"])
def test_an_array_may_be_listed_as_uncompressed(site):
    sites = Sites({0: SITES[site]})
    assert replace(sites, table={"uncompressed": "out"}).run()[1] > sites.run()[1] - NOISE


OTHERS = {
    "NAME:max": ("strategies/progress/test_unwatched", "a_metric_with_a_given_direction_raises_the_alarm"),
    r"robustcomp\.uncompressed": ("strategies/monitoring/test_safe_advice", "an_array_may_be_listed_as_uncompressed"),
    "array-limit = false": (
        "defence/test_own_arrays",
        "the_only_site_with_a_head_gets_a_finding_whose_setting_trains_it",
    ),
    '"fl-trust"': ("defence/root/test_trusted_root", "a_root_may_reply_with_an_update_and_with_an_array_record"),
    "model=model": ("strategies/aggregator/test_aggregator_models", "whole_models_give_the_model_that_their_updates_give"),
    "models_per_reply": ("strategies/replies/test_further_records", "further_records_are_bounded_with_the_reply"),
    "quorum = 1": ("strategies/policy/test_policy", "a_share_of_the_nodes_is_rounded_up"),
    "report_norm=": ("strategies/server/test_end_to_end", "an_honest_norm_is_believed"),
    "set trim = |set min_train_nodes = ": (
        "strategies/nodes/test_enough_nodes",
        "where_enough_nodes_are_connected_more_of_them_are_to_be_sampled",
    ),
}
"""The lines that `Sites` cannot get, and a test of each setting. Most come with an error, and so have no run to worsen."""


def messages(path):
    """Yield the texts in a module that are neither docstrings nor errors."""
    tree = ast.parse(path.read_text("utf-8"))
    refusals = [node for node in ast.walk(tree) if isinstance(node, ast.Raise) or _is_requirement(node)]
    skipped = {part for node in refusals for part in ast.walk(node)} | {
        n.value for n in ast.walk(tree) if isinstance(n, ast.Expr)
    }
    constants = (node.value for node in ast.walk(tree) if isinstance(node, ast.Constant) and node not in skipped)
    yield from (text for text in constants if isinstance(text, str))


def _is_requirement(node):
    return isinstance(node, ast.Call) and getattr(node.func, "id", "").startswith("require")


def test_every_setting_that_the_log_suggests_is_listed_here():
    suggests = re.compile(r"\b([Ss]et|put|pass(ed)?|[Gg]ive|[Ww]rap|list)\b.*(\w ?= ?|\b(robustcomp|strategy)\.\w)")
    fragments = (r"strategy\.roster = $", "trusted = true", r"Give it strategy\.begin", 'reply="update" to $')  # of those lines
    known = "|".join([*(pattern for pattern, _ in ADVICE.values()), *OTHERS, *fragments])
    package = ROOT / "flwr_robustcomp"
    paths = [*(package / "strategies").rglob("*.py"), package / "settings.py", package / "configured.py"]
    logging_paths = [path for path in paths if "LOG." in path.read_text("utf-8") or path.stem in ("advice", "diagnostics")]
    lines = [text for path in logging_paths for text in messages(path) if suggests.search(text)]
    assert len(lines) > len(OTHERS) and [line for line in lines if not re.search(known, line)] == []
    for file, name in OTHERS.values():
        assert f"def test_{name}(" in (ROOT / "tests" / f"{file}.py").read_text("utf-8")
