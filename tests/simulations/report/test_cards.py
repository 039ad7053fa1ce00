from __future__ import annotations

import math
from collections.abc import Mapping

import pytest

from flwr_robustcomp.simulations.report.verdicts import judge
from flwr_robustcomp.simulations.report.words import Card, cards
from tests.simulations.report.sections import section_of

FINALS = {
    ("ours", "none"): 0.90,
    ("theirs", "none"): 0.92,
    ("ours", "gaussian-noise"): 0.89,
    ("theirs", "gaussian-noise"): 0.30,
    ("ours", "sign-flip"): 0.88,
    ("theirs", "sign-flip"): 0.91,
}


def _cards(finals: Mapping[tuple[str, str], float | None]) -> dict[str, Card]:
    section = section_of(finals)
    return {card.label: card for card in cards(section, judge(section))}


def test_what_withstands_most_is_recommended_and_losses_are_named() -> None:
    found = _cards(FINALS)
    assert found["Use"].headline == "ours"
    assert all(part in found["Use"].words for part in ("both attacks", "88.0\u202f%, under sign-flip", "seeds 0, 1"))
    assert found["gaussian-noise beats"].headline == "theirs"
    assert "sign-flip beats" not in found


@pytest.mark.parametrize(("lead", "recommended"), [(0.001, "ours"), (0.01, "theirs")])
def test_a_lead_within_the_seeds_spread_yields_to_a_clear_one_without_attack(lead, recommended):
    attacked = {(name, attack): 0.88 + lead * (name == "theirs") for name, attack in FINALS if attack != "none"}
    assert _cards({("ours", "none"): 0.92, ("theirs", "none"): 0.82, **attacked})["Use"].headline == recommended


def test_nothing_is_recommended_where_nothing_withstands() -> None:
    found = _cards({key: 0.9 if key[1] == "none" else 0.1 for key in FINALS})
    assert (found["Use"].headline, found["Use"].verdict) == ("none of these", "beaten")


@pytest.mark.parametrize("value", [None, math.inf])
def test_without_a_result_without_attack_nothing_is_said_to_withstand(value: float | None) -> None:
    found = _cards({**FINALS, ("ours", "none"): value, ("theirs", "none"): value})
    assert "Use" not in found
    assert not any("beats" in label for label in found)
    assert "Best here" in found
