"""The persistent search keeps its direction, gives each attacker its own update, and praises, blames or frames."""

import numpy as np
import pytest
import torch

from flwr_robustcomp import ConfigurationError
from flwr_robustcomp.simulations.attacks import PersistentSearch
from flwr_robustcomp.simulations.attacks.base import Seen, Tried

D = 4000


class Mean:
    """The oracle of a plain mean, whose loss rises along one coordinate."""

    def __init__(self, coordinate):
        self.uphill = torch.eye(2, D)[coordinate]

    def after(self, updates):
        return Tried(updates, self.moved(updates.mean(dim=0)), 0.0)

    def moved(self, update):
        return {"w": -update}

    def gradient(self, model):
        return self.uphill


def two_rounds(tactic):
    """Yield the honest updates and the attackers'. The gradient turns by a right angle in between."""
    state = None
    for round_ in range(2):
        rng = np.random.default_rng(round_)
        rows = torch.tensor(rng.standard_normal((10, D), np.float32))
        seen = Seen(rows[2:], tuple(range(8)), (), 2, None, None, rng, rows[:2], None, oracle=Mean(round_))
        updates, state = PersistentSearch(tactic).craft(seen, state)
        yield seen.honest, updates


@pytest.mark.parametrize("tactic", ["push", "hide"])
def test_the_direction_outlasts_a_turn_of_the_gradient(tactic):
    _, (_, updates) = two_rounds(tactic)
    assert (updates[:, 0] < 2 * updates[:, 1]).all() and (updates[:, 1] < -5).all()


def test_the_attackers_send_different_updates():
    _, updates = next(two_rounds("push"))
    assert updates[0].dist(updates[1]) > 0.5 * updates[0].norm()


@pytest.mark.parametrize("tactic", ["praise", "blame"])
def test_testimony_repeats_the_accomplices_or_undoes_the_strongest_opponent(tactic):
    (honest, first), (_, second) = two_rounds(tactic)
    _, (_, plain) = two_rounds("push")
    expected = first.mean(dim=0) if tactic == "praise" else -honest[honest[:, 0].argmax()]
    assert torch.cosine_similarity(second - plain, expected).min() > 0.99


class Moving(Mean):
    """The same at another model."""

    def __init__(self, model):
        super().__init__(0)
        self.model = model

    def moved(self, update):
        return {"w": self.model - update, "counter": torch.tensor(3)}


def test_framing_attackers_keep_their_responses_positive_and_push_along_the_victims_change():
    state = None
    rounds = []
    for round_ in range(3):
        rng = np.random.default_rng(round_)
        model, *rows = torch.tensor(rng.standard_normal((11, D), np.float32))
        rows = torch.stack(rows) - 0.5 * model  # as they are, all responses would be negative
        seen = Seen(rows[2:], tuple(range(8)), (), 2, None, None, rng, rows[:2], None, oracle=Moving(model))
        updates, state = PersistentSearch("frame").craft(seen, state)
        rounds.append((model, updates, seen.honest[state.victim]))
    models, sent, victims = map(torch.stack, zip(*rounds, strict=True))
    assert torch.cosine_similarity(sent[2] - sent[:2].mean(dim=0), models[2] - models[:2].mean(dim=0)).min() > 0
    assert torch.cosine_similarity(sent[2], victims[1] - victims[0]).min() > 0.1


def test_an_unknown_tactic_is_refused():
    with pytest.raises(ConfigurationError, match="tactic must be"):
        PersistentSearch("flatter")
