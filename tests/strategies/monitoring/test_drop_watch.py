"""Filters that drop now one node and now another trim honest minorities; colluders are dropped again and again."""

from __future__ import annotations

import json
import math
from typing import Any

import numpy as np
import pytest
from flwr.app import ConfigRecord, RecordDict

from flwr_robustcomp import RoundReport
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.filters import VectorSpread
from flwr_robustcomp.strategies.monitoring.diagnostics import NodeWatch, _binomial_tail
from flwr_robustcomp.strategies.state import Json

NODES = frozenset(range(20))
seeds = pytest.mark.parametrize("seed", range(5))


def _judge(watch: NodeWatch, kept: Any, out: Any) -> str | None:
    report = RoundReport(1, tuple(kept), dict.fromkeys(out, 1.0), spread=object.__new__(VectorSpread))
    return watch.judge(report, None).minority_warning


def _rotating(watch: NodeWatch, seed: int, rounds: int = 40, count: int = 3, asked: int = 20) -> list[int]:
    """Return the rounds with a warning, where a lot drops nodes."""
    rng = np.random.default_rng(seed)
    told = []
    for t in range(rounds):
        there = {int(node) for node in rng.choice(20 if asked == 20 else 10 * asked, asked, replace=False)}
        out = {int(node) for node in rng.choice(sorted(there), count, replace=False)}
        if _judge(watch, there - out, out):
            told.append(t)
    return told


@seeds
@pytest.mark.parametrize("count", [1, 3, 5])
def test_a_rotating_minority_is_told_of_once(seed: int, count: int) -> None:
    told = _rotating(NodeWatch(), seed, count=count)
    assert len(told) == 1
    assert told[0] >= 9


@seeds
@pytest.mark.parametrize("colluders", [1, 3, 8])
def test_colluders_who_persist_raise_no_warning_with_honest_nodes_among_the_dropped(seed: int, colluders: int) -> None:
    rng, watch = np.random.default_rng(seed), NodeWatch()
    for _ in range(40):
        out = frozenset(range(colluders)) | {int(node) for node in rng.choice(range(colluders, 20), 1)}
        assert _judge(watch, NODES - out, out) is None


@pytest.mark.parametrize("period", [2, 3])
def test_rounds_without_drops_raise_none(period: int) -> None:
    watch = NodeWatch()
    for t in range(40):
        out = frozenset({t % 20}) if t % period == 0 else frozenset()
        assert _judge(watch, NODES - out, out) is None


@seeds
def test_nodes_that_take_part_too_rarely_to_stand_out_prove_nothing(seed: int) -> None:
    assert _rotating(NodeWatch(), seed, asked=10, count=3) == []


def test_the_warning_says_what_to_change() -> None:
    watch = NodeWatch()
    *_, warning = (_judge(watch, NODES - {t}, {t}) for t in range(10))
    assert warning is not None
    assert "default rule and filters" in warning
    assert "trim" not in warning.partition("minorities")[2]  # a smaller one would let broken sites in


@pytest.mark.parametrize("stop", [4, 9, 10, 20])
def test_a_watch_goes_on_where_a_checkpoint_left_it(stop: int) -> None:
    def watched(resume: bool) -> list[str | None]:
        watch, found = NodeWatch(), []
        for t in range(30):
            if resume and t == stop:
                watch = NodeWatch.model_validate_json(watch.model_dump_json(), strict=True)
            found.append(_judge(watch, NODES - {t % 20}, {t % 20}))
        return found

    assert watched(True) == watched(False)
    assert sum(one is not None for one in watched(True)) == 1


def test_garbled_checkpoints_are_refused() -> None:
    garbled: list[Any] = ["", "3", "[]", json.dumps({"drops": [[[1], ["a"]]]}), [1]]
    for state in garbled:
        with pytest.raises(ConfigurationError, match="held-back"):
            Json("ledger", "held-back").read(RecordDict({"ledger": ConfigRecord({"held-back": state})}), NodeWatch)


def test_the_tail_of_a_binomial() -> None:
    rng = np.random.default_rng(0)
    draws = rng.binomial(10, 0.25, 200_000)
    for k in (1, 4, 7):
        assert _binomial_tail(k, 10, 0.25) == pytest.approx((draws >= k).mean(), abs=5e-3)
    assert math.isclose(_binomial_tail(0, 10, 0.25), 1.0)
    assert math.isclose(_binomial_tail(10, 10, 0.25), 0.25**10)
