"""Private replies: clipped, as noisy as the budget asks, and no more of them than it is for."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pytest
import torch
from flwr.app import ConfigRecord, Context, RecordDict

from flwr_robustcomp import CompressionMod, Drive, L1Sign, RobustCompressed, to_arrays
from flwr_robustcomp.clients import ClientMomentum, LocalPrivacy
from flwr_robustcomp.compressors import Compressor
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.randomness import generator, secret_gaussians
from flwr_robustcomp.simulations import InProcessGrid, Scenario
from flwr_robustcomp.simulations.scenario.setup import check_components, client_mods
from flwr_robustcomp.theory import noise_for
from tests.support.apps import app, flat, gaussian_model, node, replied, request
from tests.support.rounds import SAMPLING

MODEL = gaussian_model(0)


def private(**changes: Any) -> LocalPrivacy:
    return LocalPrivacy(**{"epsilon": 8.0, "replies": 2, "clipping_norm": 0.5, **changes})


def moved(by: float, *mods: Any) -> Any:
    return app(lambda w: {name: t - by for name, t in w.items()}, mods)


def update(client: Any, context: Any, model: Any = MODEL) -> torch.Tensor:
    """Return x of one reply."""
    return flat(model) - flat(replied(client(request(model), context)).to_torch_state_dict())


@pytest.mark.parametrize("by", [0.001, 10.0])
def test_without_noise_what_is_left_is_clipping(by: float) -> None:
    x = update(moved(by, private(epsilon=math.inf)), node())
    assert float(x.norm()) == pytest.approx(min(0.5, by * math.sqrt(23)), rel=1e-3)


@pytest.mark.parametrize("names", [("running_mean", "running_var"), ("moving_mean", "moving_variance"), ("1", "2")])
def test_noise_makes_no_variance_negative(names):
    model = {"0": torch.ones(2, 50), names[0]: torch.zeros(50), names[1]: torch.full((50,), 0.1)}
    reply = replied(moved(0.0, private(seed=0))(request(model), node())).to_torch_state_dict()
    assert reply[names[0]].min() < 0 < reply[names[1]].min() < 0.1


def test_the_noise_is_that_of_the_budget() -> None:
    mod = private(seed=1)
    rows = torch.zeros(1, 200_000)
    mod.release(rows, [mod.generator(mod.seed, 1, 0)])
    assert mod.deviation == 0.5 * noise_for(8.0, 2)
    assert float(rows.std()) == pytest.approx(mod.deviation, rel=0.01)


def test_nobody_can_repeat_the_noise_unless_a_seed_is_given() -> None:
    def drawn(**changes: Any) -> torch.Tensor:
        return update(moved(1.0, private(**changes)), node(seed=3))

    assert not torch.equal(drawn(), drawn())
    assert torch.equal(drawn(seed=1), drawn(seed=1))


def test_secret_numbers_are_normal() -> None:
    x = np.sort(secret_gaussians(100_000))
    reached = np.array([math.erfc(-one / math.sqrt(2)) / 2 for one in x])
    assert np.abs(reached - np.arange(len(x)) / len(x)).max() < 0.01  # Kolmogorov-Smirnov; by chance once in 10^8 runs


def test_a_node_replies_as_often_as_its_budget_allows() -> None:
    client, context = moved(1.0, CompressionMod(Drive()), private()), node()
    for _ in range(2):
        client(request(MODEL), context)
    with pytest.raises(ConfigurationError, match="replies 2 times for its epsilon, and has done so: its budget is spent"):
        client(request(MODEL), context)
    context.state["robustcomp.privacy"] = ConfigRecord({"replies": "none yet"})
    with pytest.raises(ConfigurationError, match="its budget is spent"):
        client(request(MODEL), context)


@pytest.mark.parametrize("poison", [math.nan, math.inf])
def test_an_update_that_is_not_finite_is_noise_alone(poison: float) -> None:
    mod = private(seed=1)
    x = update(moved(poison, mod), node())
    assert bool(x.isfinite().all()) and float(x.norm()) > mod.deviation


def test_the_wrong_order_ends_in_one_sentence() -> None:
    with pytest.raises(ConfigurationError, match="mods must list LocalPrivacy after the compression"):
        moved(1.0, private(), CompressionMod(Drive()))(request(MODEL), node())


def test_arrays_without_noise_are_refused() -> None:
    model = {**MODEL, "batches": torch.tensor(3)}
    with pytest.raises(ConfigurationError, match="floating arrays alone for LocalPrivacy, got array 'batches'"):
        app(lambda w: w, [private()])(request(model), node())


@pytest.mark.parametrize(
    ("compressor", "share"),
    [
        (Drive(unbiased_scale=True), 1.0),
        (Drive(), 2 / math.pi),
        (L1Sign(), 2 / math.pi),
    ],
    ids=repr,
)
@pytest.mark.slow
def test_what_one_bit_a_coordinate_leaves_of_the_update(compressor: Compressor, share: float) -> None:
    """Under much noise the mean of many replies is the clipped update, or 2 / pi of it with a scale of least error."""
    mod, rng = private(clipping_norm=1.0), generator(0, "test")
    x = torch.randn(64, generator=torch.Generator().manual_seed(0))
    x /= x.norm()
    rows = x.repeat(5_000, 1)
    mod.release(rows, [rng] * len(rows))
    payloads = compressor.compress_rows(rows, [rng] * len(rows))
    mean = compressor.decompress_rows(payloads).mean(dim=0)
    noise = mod.deviation * math.sqrt(math.pi / 2 / len(rows))  # of <mean, x>
    assert abs(float(mean @ x) - share) < 5 * noise < 0.3 * share


def test_a_strategy_filters_private_replies() -> None:
    client = moved(1.0, CompressionMod(Drive()), ClientMomentum(0.5), private())
    strategy = RobustCompressed(compressor=Drive(), **SAMPLING)
    with InProcessGrid(client, 8) as grid:
        strategy.start(grid, to_arrays(MODEL), num_rounds=2)
    assert [report.skipped for report in strategy.reports] == [None, None]
    assert strategy.reports[-1].rejected == ()


def test_a_scenario_has_its_rounds_for_a_budget() -> None:
    private = {"name": "local", "epsilon": 8.0, "clipping_norm": 0.5}
    scenario = Scenario.parse({"problem": "digits", "nodes": 8, "rounds": 5, "privacy": private, "client_momentum": 0.5})
    check_components(scenario)
    last = client_mods(scenario)[-1]  # innermost
    assert isinstance(last, LocalPrivacy) and last.replies == 5
    fewer = client_mods(scenario.varied(privacy={**private, "replies": 3}))[-1]
    assert isinstance(fewer, LocalPrivacy) and fewer.replies == 3
    assert scenario.key != scenario.varied(privacy="none").key
    with pytest.raises(ConfigurationError, match="privacy must be one of local, got 'loca'"):
        check_components(scenario.varied(privacy="loca"))


def adding(tensors):
    def mod(message, context, call_next):
        answer = call_next(message, context)
        answer.content["control"] = to_arrays(tensors)
        return answer

    return mod


def test_further_arrays_share_the_clip_and_the_noise():
    control = adding({"c": torch.ones(50, 80, dtype=torch.float64)})
    reply = moved(10.0, private(epsilon=math.inf), control)(request(MODEL), node())
    lengths = (
        (flat(MODEL) - flat(replied(reply).to_torch_state_dict())).norm(),
        np.linalg.norm(reply.content["control"]["c"].numpy()),
    )
    assert math.hypot(*lengths) == pytest.approx(0.5, rel=1e-4)
    noisy = (
        moved(10.0, CompressionMod(Drive()), private(seed=0), control)(request(MODEL), node()).content["control"]["c"].numpy()
    )
    assert noisy.shape == (50, 80) and noisy.std() == pytest.approx(private().deviation, rel=0.05)


def test_arrays_that_would_leave_without_noise_are_refused():
    with pytest.raises(ConfigurationError, match="'labels' of 'control' must be floating"):
        moved(1.0, private(), adding({"labels": torch.arange(3)}))(request(MODEL), node())
    with pytest.raises(ConfigurationError, match="remove 'control' from the evaluate reply"):
        moved(1.0, private(), adding(gaussian_model(1)))(request(MODEL, kind="evaluate"), node())
    assert moved(1.0, private(), adding(MODEL))(request(MODEL, kind="evaluate"), node()).has_content()


def replies_given(folder, mod, attempts, **config):
    """Ask a node that restarts before each request, under a new run id and node id."""
    for attempt in range(attempts):
        context = Context(attempt, attempt, {"robustcomp.state_folder": str(folder), **config}, RecordDict(), {})
        try:
            moved(1.0, CompressionMod(Drive()), mod)(request(MODEL), context)
        except ConfigurationError:
            return attempt
    return attempts


def test_the_budget_outlives_restarts_runs_and_settings(tmp_path):
    assert replies_given(tmp_path, private(replies=2), 1) == 1
    assert replies_given(tmp_path, private(replies=6), 9) == 3  # half of it was left
    assert replies_given(tmp_path, private(replies=3), 9, **{"partition-id": 1}) == 3


@pytest.mark.parametrize("content", ["0.0", "nan\n", "-5\n", "?\n"])
def test_a_damaged_ledger_is_no_new_budget(tmp_path, content):
    (tmp_path / "privacy-spent.txt").write_text(content)
    assert replies_given(tmp_path, private(), 1) == 0


def test_a_first_ledger_takes_over_the_count_in_the_state(tmp_path):
    client, context = moved(1.0, private(replies=3)), node()
    update(client, context)
    context.node_config = {"robustcomp.state_folder": str(tmp_path)}
    update(client, context)
    assert replies_given(tmp_path, private(replies=3), 9) == 1
