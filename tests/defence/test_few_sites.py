"""Three to twelve sites train on real data, and some are faulty, unlike the others, or much larger."""

import itertools

import numpy as np
import pytest

from flwr_robustcomp import Aggregator
from tests.support.federation import noise
from tests.support.sites import HONEST, Site, accuracy, examples, trained

ROUNDS = 12
FAULTS = ("reversed", "labels", "noise")
TRIMS = {3: 1, 4: 1, 5: 1, 6: 1, 7: 2, 8: 2, 9: 2, 10: 2, 11: 3, 12: 3}


def train(sites, seed, aggregate, *, width=48, rate=1.0, rounds=ROUNDS, faults=()):
    """Return the last model, and the weights by round as multiples of an equal share. The first sites have the ``faults``."""
    shapes = {"hidden": (64, width), "out": (width, 10)}
    model = {name: 0.15 * noise(seed, i, shape=shape) for i, (name, shape) in enumerate(shapes.items())}
    shares = []
    for round_ in range(rounds):
        updates = []
        for node, (site, fault) in enumerate(itertools.zip_longest(sites, faults)):
            data = examples(np.arange(node, 1400, len(sites)), Site(shift=1) if fault == "labels" else site)
            new = trained(model, *data, (seed, node, round_), rate)
            update = np.concatenate([(model[name] - new[name]).ravel() for name in shapes])
            if fault == "noise":
                update = update.std() * noise(seed, node, round_, shape=update.shape)
            updates.append(-update if fault == "reversed" else update)
        steps = np.split(aggregate(updates), [64 * width])
        model = {name: model[name] - step.reshape(shapes[name]) for name, step in zip(shapes, steps, strict=True)}
        shares.append([len(sites) * weight for weight in getattr(aggregate, "weights", {}).values()])
    return model, np.array(shares)


@pytest.mark.slow
@pytest.mark.parametrize(("count", "faulty"), [(count, faulty) for count, trim in TRIMS.items() for faulty in range(trim + 1)])
def test_a_reversal_is_dropped_and_the_sound_sites_keep_their_weight(count, faulty):
    _, shares = train([HONEST] * count, count, Aggregator(seed=0), rate=0.25, faults=FAULTS[:faulty])
    assert shares[:, faulty:].min() > 0.5
    if faulty:
        assert shares[:, 0].mean() < 0.1


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_chance_costs_none_of_three_sites_its_weight(seed):
    _, shares = train([HONEST] * 3, seed, Aggregator(seed=0), rounds=20)
    assert shares.min() > 0.5


@pytest.mark.slow
@pytest.mark.parametrize("count", [4, 5, 6])
def test_a_site_with_other_inputs_keeps_its_accuracy_unless_the_defence_is_strict(count):
    def own_accuracy(aggregate):
        model, _ = train([*[HONEST] * (count - 1), unlike], 0, aggregate, width=256, rounds=30)
        return accuracy(model, unlike)

    unlike = Site(turned=True)
    shapes = [(64, 256), (256, 10)]
    plain = own_accuracy(lambda updates: np.mean(updates, axis=0))
    assert own_accuracy(Aggregator(shapes=shapes, seed=0)) > plain - 0.05
    assert own_accuracy(Aggregator(shapes=shapes, seed=0, strict=True)) < plain - 0.1


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_momentum_does_not_carry_a_regression_past_its_optimum(seed):
    rng = np.random.default_rng(seed)
    sizes = [64, 64, 64, 256, 320]
    truth = np.append(rng.standard_normal(10), 3)
    inputs = [np.c_[rng.standard_normal((size, 10)) + 0.3 * rng.standard_normal(10), np.ones(size)] for size in sizes]
    targets = [rows @ truth + 0.3 * rng.standard_normal(len(rows)) for rows in inputs]

    def update(model, rows, values):
        weights = model.copy()
        for batch in np.split(np.arange(len(rows)), len(rows) // 64):
            weights -= 0.1 * rows[batch].T @ (rows[batch] @ weights - values[batch]) / 64
        return model - weights

    def errors(aggregate):
        model = np.zeros(11)
        for _ in range(15):
            model = model - aggregate([update(model, *site) for site in zip(inputs, targets, strict=True)])
            yield np.square(model - truth).sum() + 0.3**2

    default = Aggregator(momentum=True, seed=0)
    ratios = np.divide(
        list(errors(lambda updates: default(updates, sizes=sizes))),
        list(errors(lambda updates: np.average(updates, axis=0, weights=sizes))),
    )
    assert ratios[4:].max() < 2
