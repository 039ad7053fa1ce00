"""With nothing configured, weight decay and state that the server sums train as they do under FedAvg."""

import numpy as np
import pytest

from tests.support.control_variates import summed
from tests.support.federation import SHAPE, Federation, descend, noise

norm = np.linalg.norm

PENALTIES = {
    "weak decay": lambda w: 1e-4 * w,
    "strong decay": lambda w: 0.01 * w,
    "Adam's L2": lambda w: 0.01 * np.sign(w),
}
TABLE = (640, 64)


def pace(penalty, own_rows, nodes=5, **table):
    """Return the share of FedAvg's progress in each row, where a node trains its own rows and the penalty moves all."""
    start, target = noise(0, shape=TABLE), noise(1, shape=TABLE)

    def fit(model, node, round_):
        trained = own_rows(node)[:, None] * (0.2 * target + 0.2 * noise(2, node, shape=TABLE))
        return {"w": model["w"] - penalty(model["w"]) + trained}

    ours, theirs = (Federation(fit, nodes=nodes, **how).run({"w": start}, 1)["w"] for how in (table, {"mod": None}))
    ours, theirs = (w - start + penalty(start) for w in (ours, theirs))
    return np.vecdot(ours, theirs) / np.vecdot(theirs, theirs)


@pytest.mark.slow
@pytest.mark.parametrize("table", [{}, {"compressor": "identity"}], ids=str)
@pytest.mark.parametrize("nodes", [5, 20])
@pytest.mark.parametrize("interleaved", [False, True])
@pytest.mark.parametrize("penalty", PENALTIES)
def test_rare_rows_train_although_a_penalty_moves_every_row(penalty, interleaved, nodes, table):
    owners = np.arange(640) % nodes if interleaved else np.arange(640) * nodes // 640
    assert pace(PENALTIES[penalty], lambda node: owners == node, nodes, **table).mean() > 0.8


def test_rows_of_a_single_node_train_under_weight_decay():
    rows = np.arange(640)
    assert pace(PENALTIES["weak decay"], lambda node: (rows >= 64) | (node == 0))[:64].mean() > 0.2


@pytest.mark.slow
@pytest.mark.parametrize("shape", [SHAPE, (10, 20)], ids=str)
@pytest.mark.parametrize(("table", "tolerance"), [({"strategy": {"trim": 0}}, 1e-5), ({}, 0.02)], ids=str)
def test_a_sum_of_changes_does_not_drift(table, tolerance, shape):
    ours, theirs = summed(shape=shape, **table), summed(shape=shape, mod=None)
    for name in ("c", "small"):
        assert norm(ours[name] - theirs[name]) < tolerance * norm(theirs[name]), name


SPIKE = np.pad(np.ones((1, 1), np.float32), [(0, side - 1) for side in SHAPE])
ATTACKS = {
    "one entry": lambda total, own: own + 3 * SPIKE,
    "scaled": lambda total, own: 50 * own,
    "the sum itself, which is an update of zero": lambda total, own: total,
    "near the sum, which travels rounded": lambda total, own: total + own,
    "the largest number": lambda total, own: np.full_like(own, 3e38),
}


@pytest.mark.slow
@pytest.mark.parametrize("attack", ATTACKS)
def test_changes_pass_the_defence(attack):
    strict = {"strict": True}  # these nodes agree at first, and never undo an attack
    assert abs(summed(ATTACKS[attack], strategy=strict)["c"] - summed(strategy=strict)["c"]).max() < 0.1


def test_a_layer_that_begins_at_zero_is_rounded():
    def fit(model, node, round_):
        return descend(model, node, round_) | {"b": model["b"] + noise(node).T}

    federation = Federation(fit)
    federation.run({"w": noise(0), "b": 0 * noise(0).T}, 2)
    for round_ in (1, 2):
        assert federation.wire["train", round_, 0][-1][1]["arrays"].count_bytes() < noise(0).nbytes / 6
