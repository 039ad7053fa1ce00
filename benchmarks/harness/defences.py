"""What the benchmarks of accuracy share: the default defence with a part left out or with clean examples, and some attacks."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import torch

from flwr_robustcomp.defence.default import DEFENCE
from flwr_robustcomp.strategies import ByzFL, Outcome, Round

VARIANTS: dict[str, dict[str, Any]] = {
    "without-sizes": {"weighting": "equal"},
    "without-length-screen": {"length_screen": 0},
    **{
        f"without-{stage}": {"filters": "+".join(name for name in DEFENCE.split("+") if name != stage), "weighting": "vouched"}
        for stage in DEFENCE.split("+")
    },
}
"""The strategy's settings for the default without each of its parts."""

VARIED_SEARCHES: dict[str, dict[str, Any]] = {
    "search-every-3": {"name": "search", "every": 3},
    "search-half": {"name": "search", "share": 0.5},
}
"""The searches that are aimed at a memory of the nodes, which no peer has."""

PERSISTENT_SEARCHES = {
    tactic: {"name": "persistent-search", "tactic": tactic} for tactic in ("push", "praise", "blame", "hide", "frame")
}
SEARCHES: dict[str, dict[str, Any]] = {"search": {"name": "search"}, **VARIED_SEARCHES, **PERSISTENT_SEARCHES}

BYZFL: dict[str, dict[str, Any]] = {
    "byzfl": {"name": "byzfl", "pre": "ARC+NNM", "length_screen": 0},
    "byzfl-momentum": {"name": "benchmarks.harness.defences:ByzFLWithMomentum", "pre": "ARC+NNM", "length_screen": 0},
}
"""The strategy's settings for ByzFL's trimmed mean, apart from the trim."""

ROOT_EXAMPLES = 128

ROOTED: dict[str, dict[str, Any]] = {"root": {}, "fl-trust": {"filters": "fl-trust", "trim": 0.2}}
"""The strategy's settings for the servers that have clean examples."""


class ByzFLWithMomentum(ByzFL):
    """ByzFL with server momentum of 0.7, which is about the default's on non-IID nodes."""

    def aggregate(self, round_: Round, state: Mapping[str, torch.Tensor]) -> Outcome:
        """Add a share of the last step to the aggregate."""
        outcome = super().aggregate(round_, {})
        step = outcome.step + 0.7 * state.get("step", 0)
        return replace(outcome, step=step, state={"step": step})
