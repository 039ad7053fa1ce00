"""The alarm on a metric sees a slide and a loss, and allows for noise."""

import math

import numpy as np
import pytest

from flwr_robustcomp import Policy
from flwr_robustcomp.strategies.progress.curves import Curve, ends_collapsed
from flwr_robustcomp.strategies.progress.tracker import Progress, ProgressState
from flwr_robustcomp.strategies.state import from_records, to_records

LEARNING = 0.9 - 0.8 * 0.5 ** np.arange(11)


def good_rounds(name, curve):
    """Return the last good round of each alarm. The state goes through a checkpoint in every round."""
    progress, alarms = Progress(Policy()), []
    for round_, value in enumerate(curve):
        alarms.append(progress.watch(round_, {name: value, "seconds": -round_}))
        progress.resume(from_records(ProgressState, to_records(progress.state)))
    return [good for _, good in filter(None, alarms)]


@pytest.mark.parametrize("rounds", [1, 16, 200])
@pytest.mark.parametrize(
    ("name", "of"),
    [
        ("accuracy", float),
        ("val_acc", lambda a: 100 * a),
        ("loss", lambda a: -math.log(a)),
        ("loss", lambda a: -a),
        ("neg_mean_squared_error", lambda a: 1e-3 * math.log(a)),
    ],
)
def test_a_fall_at_any_pace_raises_one_alarm_that_names_a_good_round(name, of, rounds):
    curve = [*LEARNING, *np.linspace(0.9, 0.18, rounds + 1)]
    (good,) = good_rounds(name, map(of, curve))
    assert good >= 11 and curve[good] > 0.78


@pytest.mark.parametrize("value", [math.nan, math.inf])
def test_a_loss_that_diverges_raises_it_again_after_a_recovery(value):
    assert good_rounds("loss", [2.0, 1.0, value, value, 1.0, 0.9, 90.0]) == [1, 5]


@pytest.mark.parametrize("seed", range(5))
def test_a_noisy_run_raises_it_only_by_a_fall_beyond_its_noise(seed):
    curve = 0.8 - np.random.default_rng(seed).uniform(0, 0.2, 100)
    assert not good_rounds("accuracy", curve) and good_rounds("accuracy", [*curve, 0.4])


def test_a_run_that_recovers_does_not_end_collapsed():
    assert ends_collapsed([*LEARNING, 0.1, 0.5], 1) and not ends_collapsed([*LEARNING, 0.1, 0.88], 1)


@pytest.mark.parametrize("scale", [1e-4, 1.0, 1e4])
def test_a_negated_loss_falls_exactly_when_the_loss_rises(scale):
    losses = scale * np.exp(np.random.default_rng(0).normal(0, 0.3, 100).cumsum())
    losses[60:] *= 100
    assert good_rounds("neg_log_loss", -losses) == good_rounds("log_loss", losses) != []
    assert ends_collapsed(-losses, 1, "server.neg_log_loss")


def test_a_resumed_run_drops_the_curves_that_had_a_wrong_or_guessed_direction():
    former = Progress(Policy())
    former.curves = {"neg_loss": Curve(sign=-1), "accuracy_drop": Curve(sign=1), "neg_mse": Curve(sign=1), "acc": Curve(sign=1)}
    former.resume(from_records(ProgressState, to_records(former.state)))
    curves = former.curves
    assert {name: curve.is_score for name, curve in curves.items()} == {"neg_mse": False, "acc": True}
