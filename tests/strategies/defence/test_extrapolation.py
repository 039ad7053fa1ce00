"""Sampled nodes of skewed sizes train at FedAvg's pace, and attackers gain no weight by it."""

import numpy as np
import pytest
import torch
from flwr.app import Array, ArrayRecord, ConfigRecord
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg, FedAvgM

from flwr_robustcomp import ConfigurationError, Identity, configured_mod, configured_strategy, to_arrays
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.strategies.defence.earlier.extrapolation import Extrapolation
from flwr_robustcomp.strategies.defence.recorded_chain import CHAIN_OF_0_5
from flwr_robustcomp.strategies.server_step import Momentum
from tests.support.effort import effort
from tests.support.federation import Federation, noise
from tests.support.rounds import answer
from tests.support.unit_rounds import MODEL, TRIMS, D, most_share, similar, strategy_of

WITHOUT = CHAIN_OF_0_5.removesuffix("+extrapolation")


def play(strategy, round_, rows, claims, nodes=40):
    """Return the step, and each row's weight, of a round that samples a node for each row."""
    strategy.fraction_train, strategy.min_train_nodes, strategy.history.sampling_seed = 1e-9, len(rows), 0
    messages = strategy.configure_train(round_, to_arrays(MODEL), ConfigRecord(), InProcessGrid(ClientApp(), nodes))
    replies = [
        answer(message, torch.from_numpy(row).float(), Identity(), metrics={"num-examples": int(claim)}, model=MODEL)
        for message, row, claim in zip(messages, rows, claims, strict=True)
    ]
    arrays, report = strategy.aggregate_train(round_, replies)[0], strategy.reports[-1]
    weights = np.array(
        [report.weights.get(node, 1) * (node in report.kept) for node in (m.metadata.dst_node_id for m in messages)]
    )
    return -np.concatenate(arrays.to_numpy_ndarrays()).astype(float), weights / weights.sum()


def sampled(rounds, sigma=1.5, power=0.6, seed=0):
    for round_, claims in enumerate(np.ceil(np.random.default_rng(seed).lognormal(4, sigma, (rounds, 10))), 1):
        yield round_, similar(10, round_) * claims[:, None] ** power, claims


def travelled(strategy, rounds, **options):
    return np.linalg.norm(sum(play(strategy, *round_, **options)[0] for round_ in rounds))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_sampled_nodes_of_skewed_sizes_keep_the_pace_of_fedavg(seed):
    rounds = [*sampled(20, seed=seed)]
    plain = np.linalg.norm(sum(np.average(rows, axis=0, weights=claims) for _, rows, claims in rounds))
    assert travelled(strategy_of(filters=WITHOUT), rounds) < 0.9 * plain < travelled(strategy_of(), rounds) < 2 * plain


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "federation", "nodes"),
    [
        ({}, {}, 10),
        ({}, {"sigma": 0.2}, 40),
        ({}, {"power": 0}, 40),
        ({"trim": 0}, {}, 40),
        ({"weighting": "equal"}, {}, 40),
        ({"weighting": "examples"}, {}, 40),
        ({"length_screen": None}, {}, 40),
        ({"step": Momentum()}, {}, 40),
    ],
    ids=str,
)
def test_other_federations_are_left_alone(options, federation, nodes):
    first, second = (
        travelled(strategy_of(filters=f, **options), sampled(4, **federation), nodes=nodes) for f in (CHAIN_OF_0_5, WITHOUT)
    )
    assert first == second


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(effort(25, 600)))
def test_no_history_gives_attackers_more_than_the_stated_weight_pull_or_norm(seed):
    rng, strategy, longest = np.random.default_rng(seed), strategy_of(), 0.0
    m, sigma = int(rng.choice([*TRIMS][:-1])), rng.choice([0, 1, 2, 2])
    for round_ in range(1, 7):
        t, claims = TRIMS[m], np.ceil(rng.lognormal(5, sigma, m))
        lengths = np.sqrt(claims)
        longest = max(longest, lengths[t:].max())
        lengths[:t], claims[:t] = longest * rng.choice([1e-9, 1.5, 1.5, 1e3], t), rng.choice([1, 1e3, 1e9, 2**53], t)
        step, weights = play(strategy, round_, lengths[:, None] * np.eye(m, D), claims)  # a coordinate for each node
        assert weights[:t].max() <= weights[t:].max() * (1 + 1e-9)
        assert weights[:t].sum() <= (most_share(m) if sigma else t / m + 1e-9)
        assert step[:t].sum() <= most_share(m) * step.sum()
        assert strategy.norm_bound(m) == 5 and np.linalg.norm(step) <= (5 if sigma else 1.5) * longest * (1 + 1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(effort(5, 100)))
def test_surplus_attackers_in_one_sample_are_capped_by_the_pool_and_the_median(seed):
    *rounds, (last, _, claims) = sampled(8, seed=seed)
    for _, rows, _ in rounds:
        rows[:, :10] = 0  # no momentum enters the coordinates that measure each node's pull
    travelled(strategy := strategy_of(), rounds)
    lengths = claims**0.6
    lengths[:4], claims[:4] = 1e4, 1e9
    step, weights = play(strategy, last, lengths[:, None] * np.eye(10, D), claims)
    quartile = np.quantile([claims, *(earlier for *_, earlier in rounds)], 0.75, method="higher")
    assert weights[0] / weights[4:].min() <= quartile / claims.min() * (1 + 1e-9)
    assert step[0] / weights[0] <= (step[4:10] / weights[4:]).max() * (1 + 1e-5)


@pytest.mark.slow
def test_false_sizes_and_lengths_cannot_make_the_step_overshoot_for_long():
    strategy, error = strategy_of(), similar(1)[0]
    for round_, _, claims in sampled(30):
        rows = np.tile(error, (10, 1))  # each node solves the problem, so a gain above 2 diverges
        rows[:2], claims[:2] = 100 * error, 1e9
        error = error - play(strategy, round_, rows, claims)[0]
    assert np.linalg.norm(error) < 1e-3


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_flat_directions_speed_up_and_steep_ones_do_not_swing(seed):
    def errors(strategy):
        error, rates = np.ones(D), np.where(np.arange(D) < 4, 0.02, 1e-4)
        for round_, _, claims in sampled(30, seed=seed):
            error = error - play(strategy, round_, (1 - (1 - rates) ** claims[:, None]) * error, claims)[0]
            yield abs(error[[0, -1]])

    (steep, flat), (_, slow) = (np.transpose([*errors(strategy_of(filters=filters))]) for filters in (CHAIN_OF_0_5, WITHOUT))
    assert steep[10:].max() < 0.05 and flat[-1] < 0.9 * slow[-1]


def test_momentum_stops_where_the_nodes_freeze_a_weight():
    *rounds, (last, rows, claims) = sampled(6)
    travelled(strategy := strategy_of(), rounds)
    assert not play(strategy, last, rows * (np.arange(D) > 3), claims)[0][:4].any()


def test_a_server_optimiser_gets_no_second_momentum():
    assert [
        configured_strategy(cls(0.1), {"robustcomp.strategy.filters": CHAIN_OF_0_5}).norm_bound(10) for cls in (FedAvg, FedAvgM)
    ] == [5, 1.5]


@pytest.mark.slow
def test_a_strategy_that_averages_the_replies_itself_takes_the_same_step():
    class Averaging(FedAvg):
        def aggregate_train(self, server_round, replies):
            contents = [reply.content for reply in replies]
            weights = [content["metrics"]["num-examples"] for content in contents]
            return ArrayRecord({"w": Array(np.average([c["arrays"]["w"].numpy() for c in contents], 0, weights))}), None

    def sized(message, context, call_next):
        reply = configured_mod(message, context, call_next)
        reply.content["metrics"]["num-examples"] = int(sizes[context.node_config["partition-id"]])
        return reply

    def fit(model, node, round_):
        return {"w": model["w"] + 1e-4 * sizes[node] ** 0.6 * (noise(1) + 0.3 * noise(2, node))}

    def moved(kind, filters):
        strategy = configured_strategy(kind(0.25, 0.0), {"robustcomp.strategy.filters": filters})
        return np.linalg.norm(Federation(fit, nodes=40, mod=sized).run(strategy=strategy)["w"] - noise(0))

    sizes = np.random.default_rng(0).lognormal(7, 2, 40).tolist()
    assert moved(Averaging, CHAIN_OF_0_5) == pytest.approx(stock := moved(FedAvg, CHAIN_OF_0_5), rel=0.01)
    assert stock > 1.05 * moved(FedAvg, WITHOUT)


@pytest.mark.parametrize("filters", [CHAIN_OF_0_5, WITHOUT])
def test_a_resumed_run_goes_on_as_it_began(filters):
    strategy, rounds = strategy_of(filters=filters), [*sampled(8)]
    travelled(strategy, rounds[:4])
    (resumed := strategy_of(filters=None)).restore(strategy.state())
    assert travelled(resumed, rounds[4:]) == travelled(strategy, rounds[4:])


@pytest.mark.parametrize("name", ["pool", "velocity"])
@pytest.mark.parametrize("damage", [lambda x: np.stack([x, x]), lambda x: x - np.inf, lambda x: x * np.nan])
def test_a_damaged_state_is_refused(name, damage):
    travelled(strategy := strategy_of(), sampled(2))
    arrays = (state := strategy.state())[Extrapolation().record]
    arrays[name] = Array(np.asarray(damage(arrays[name].numpy())))
    with pytest.raises(ConfigurationError, match="state of 'extrapolation' must be"):
        strategy.restore(state)
