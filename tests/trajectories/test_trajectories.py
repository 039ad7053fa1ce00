"""Methods of other papers against their authors' own code, which ran on the same problem: the same distances, round by round.

Each file beside this one has the distances ||w_t - w*|| that the authors' code gave. It also says what ran, at which commit and
with which settings.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from flwr.app import Message
from torch import Tensor

from flwr_robustcomp import CompressionMod, LowRank, Packing, RandomK, TopK
from flwr_robustcomp.clients import PAGE, ClientMomentum, wants_full_batch
from flwr_robustcomp.clients.node import round_of
from flwr_robustcomp.strategies import ByzEF21, FedNL, NodeMomentum
from tests.support.apps import Model
from tests.support.effort import effort
from tests.trajectories.played import distances, played
from tests.trajectories.problem import EACH, NODES, gradient, hessian, minimum, rows

D = 31
START = {"w": torch.zeros(D, dtype=torch.float64)}
PLAIN: dict[str, Any] = {"filters": "", "trim": 0, "length_screen": None, "fraction_evaluate": 0.0}
"""The mean of all nodes."""

ROUNDS = effort(24, 60)
"""How many of the recorded rounds are played, at most. Byz-DASHA-PAGE takes a full batch in two of the first 24."""

NEAR = 1e-12
"""How far our distances may be from theirs. They begin at 1.16, and were within 1e-15 where the files were made."""


def recorded(name: str) -> tuple[dict[str, Any], Tensor]:
    """Return the settings of a run of the authors' code, with all else that its file says, and the distances."""
    facts = json.loads(Path(__file__).with_name(f"{name}.json").read_text())
    return {**facts, **facts["settings"]}, torch.tensor(facts["distances"][: ROUNDS + 1], dtype=torch.float64)


def away(ours: list[Tensor], theirs: Tensor, mu: float) -> float:
    """Return the largest difference of our distances from theirs."""
    return float((distances(ours, minimum(mu)) - theirs).abs().max())


def fed_nl(run: dict[str, Any], rounds: int, *, late: bool) -> list[Tensor]:
    """Return the models of `FedNL`; with ``late`` nodes send the Hessian at the model of the round before."""
    passed = [START["w"], START["w"]]

    def train(node: int, model: Model, message: Message) -> Model:
        if not torch.equal(model["w"], passed[-1]):
            passed.append(model["w"])
        a, labels = rows(node)
        at = passed[-2] if late else model["w"]
        return {"w": gradient(model["w"], a, labels, run["mu"]), "hessian": hessian(at, a, run["mu"])}

    packing = Packing(LowRank(run["rank"]), granularity="array")
    strategy = FedNL(compressor=packing, curvature=run["mu"], shift=0.0, **PLAIN)
    model = {**START, "hessian": torch.zeros(D, D, dtype=torch.float64)}
    return played(strategy, [CompressionMod(packing, reply="update")], train, model, rounds, still=D)


@pytest.mark.slow
def test_fed_nl_with_the_hessians_of_the_round_before() -> None:
    run, theirs = recorded("fed-nl")
    assert away(fed_nl(run, len(theirs) - 1, late=True), theirs, run["mu"]) < NEAR


@pytest.mark.slow
def test_with_those_of_this_round_fed_nl_is_ahead_of_its_authors() -> None:
    run, theirs = recorded("fed-nl")
    ours = distances(fed_nl(run, 15, late=False), minimum(run["mu"]))
    assert bool((ours[2:] < 0.75 * theirs[2:16]).all())


@pytest.mark.slow
@pytest.mark.parametrize("name", ["byz-ef21", "compressed-momentum"])
def test_estimates_of_updates_and_of_momenta(name: str) -> None:
    run, theirs = recorded(name)

    def train(node: int, model: Model, message: Message) -> Model:
        return {"w": gradient(model["w"], *rows(node), run["mu"])}

    mods = [CompressionMod(TopK(k=run["k"]), reply="update")]
    momentum = [ClientMomentum(run["beta"], reply="update")] if "beta" in run else []
    strategy = ByzEF21(compressor=TopK(k=run["k"]), step_size=run["step_size"], **PLAIN)
    ours = played(strategy, [*mods, *momentum], train, START, len(theirs) - 1, still=-(-D // run["k"]))
    assert away(ours, theirs, run["mu"]) < NEAR


@pytest.mark.slow
def test_byz_dasha_page() -> None:
    run, theirs = recorded("byz-dasha-page")
    compressor, full = RandomK(k=run["k"], unbiased=True, shared=True), set[int]()
    first = run["still"] + 2  # the round after the first step
    assert masks(compressor, first, len(theirs) - 1) == run["masks"][:ROUNDS]

    def train(node: int, model: Model, message: Message) -> Model:
        a, labels = rows(node)
        if wants_full_batch(message):
            full.add(round_of(message) - first)
            return {"w": gradient(model["w"], a, labels, run["mu"])}
        drawn = (torch.arange(run["batch"]) + run["batch"] * round_of(message)) % EACH
        return {"w": gradient(model["w"], a[drawn], labels[drawn], run["mu"])}

    mods = [CompressionMod(compressor, reply="update"), PAGE(run["probability"], reply="update")]
    strategy = ByzEF21(compressor=compressor, step_size=run["step_size"], **PLAIN)
    ours = played(strategy, mods, train, START, len(theirs) - 1, still=run["still"])
    assert sorted(one for one in full if one >= 0) == [one for one in run["full"] if one < len(theirs) - 2]
    assert away(ours, theirs, run["mu"]) < NEAR


@pytest.mark.slow
def test_rosdhb_with_a_liar() -> None:
    run, theirs = recorded("rosdhb")
    compressor = RandomK(k=run["k"], unbiased=True, shared=True)
    assert masks(compressor, 1, len(theirs) - 1) == run["masks"][:ROUNDS]

    def train(node: int, model: Model, message: Message) -> Model:
        return {"w": gradient(model["w"], *rows(node), run["mu"]) * (-3 if node == NODES - 1 else 1)}

    options = {**PLAIN, "trim": run["trim"], "rule": "trimmed-mean"}
    strategy = NodeMomentum(compressor=compressor, beta=run["beta"], step_size=run["step_size"], **options)
    mods = [CompressionMod(compressor, error_feedback=False, reply="update")]
    assert away(played(strategy, mods, train, START, len(theirs) - 1), theirs, run["mu"]) < NEAR


def masks(compressor: RandomK, first: int, rounds: int) -> list[list[int]]:
    """Return which coordinates travel, round by round. If these change, what the authors' code was given does not fit."""
    ones, kept = torch.ones(D), []
    for round_ in range(first, first + rounds):
        drawn = compressor.for_round(round_)
        kept.append(drawn.decompress(drawn.compress(ones)).nonzero()[:, 0].tolist())
    return kept
