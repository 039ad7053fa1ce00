"""Experts and heads that only a few nodes train are averaged as by FedAvg, and frozen layers stay safe beside them."""

import re
import tomllib

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import Aggregator, Checkpointed, configured_strategy
from flwr_robustcomp.component import flatten
from tests.support.effort import effort
from tests.support.federation import Federation, noise, record, values

WIDTH = 128
HEAD = (8, WIDTH)
SITES = ("paris", "rome", "oslo", "bern", "graz")

NAMINGS = {
    "numbered": lambda site: (f"heads.{site}.weight", HEAD),
    "named": lambda site: (f"{SITES[site]}.weight", HEAD),
    "other classes": lambda site: (f"heads.{SITES[site]}.weight", (2 + site, WIDTH)),
    "experts in a block": lambda site: (f"blocks.0.experts.{site}.up.weight", HEAD),
    "paths": lambda site: (f"heads/{SITES[site]}/kernel", HEAD),
    "a list": lambda site: (str(site), HEAD),
}


def norm(x):
    return float(np.linalg.norm(x))


def honest_updates(shapes, heads, seed, decay=0.0):
    """Return an update for each head's site. It trains "body.weight" and that head, and decays the other heads."""
    rng = np.random.default_rng(seed)
    updates = []
    for head in heads:
        scales = dict.fromkeys(heads, decay) | {"body.weight": 1.0, head: rng.uniform(1, 1.4)}
        updates.append({name: scales.get(name, 0.0) * rng.standard_normal(shape) for name, shape in shapes.items()})
    return updates


@pytest.mark.parametrize("decay", [0, 1e-3])
@pytest.mark.parametrize("naming", NAMINGS)
def test_each_sites_head_is_averaged_as_by_fedavg(naming, decay):
    heads = dict(map(NAMINGS[naming], range(5)))
    updates = honest_updates({"body.weight": (WIDTH, WIDTH), **heads}, heads, 0, decay)
    step = Aggregator(seed=0)(updates)
    for head in heads:
        plain = np.mean([update[head] for update in updates], axis=0)
        assert norm(step[head] - plain) < 0.1 * norm(plain)


@pytest.mark.parametrize(("container", "is_safe"), [("", False), ("heads.", True)])
def test_a_container_for_the_heads_keeps_attackers_out_of_a_frozen_layer_of_their_shape(container, is_safe):
    heads = {f"{container}{site}.weight": HEAD for site in SITES}
    updates = honest_updates({"body.weight": (WIDTH, WIDTH), "probe.weight": HEAD, **heads}, heads, 0)
    updates[0]["probe.weight"] = np.ones(HEAD)
    assert Aggregator(seed=0)(updates)["probe.weight"].any() != is_safe


def test_an_expert_that_two_nodes_share_vouches_for_that_of_one_node():
    shapes = {"body.weight": (WIDTH, WIDTH), **{f"experts.{number}.weight": HEAD for number in range(2)}}
    updates = honest_updates(shapes, ["experts.0.weight", "experts.1.weight", "experts.1.weight", "", "", "", ""], 0)
    step = Aggregator(trim=1, seed=0)(updates)
    assert norm(step["experts.0.weight"]) > 0.9 * norm(updates[0]["experts.0.weight"]) / 7


@pytest.mark.parametrize(("skipping", "is_clipped"), [(1, True), (2, False)])
def test_experts_that_most_nodes_use_are_left_alone_if_more_than_t_nodes_skip_one(skipping, is_clipped):
    usage = np.array([[1, 0.3, 0.3], [0.3, 1, 0.3], [0.3, 0.3, 1], [0.3, 0.3, 1], [0.3, 0.3, 1]])  # by node and expert
    usage[[2, 3][:skipping], range(skipping)] = 0
    updates = [
        {f"experts.{expert}.weight": share * noise(node, expert) for expert, share in enumerate(shares)}
        for node, shares in enumerate(usage)
    ]
    step = Aggregator(seed=0, filters="array-limit+coordinate-limit")(updates)["experts.0.weight"]
    plain = np.mean([update["experts.0.weight"] for update in updates], axis=0)
    assert (norm(step - plain) > 0.01 * norm(plain)) == is_clipped


@pytest.mark.parametrize("seed", range(effort(40, 2000)))
def test_attackers_reach_no_frozen_layer_and_no_head_beyond_twice_an_honest_one(seed):
    rng = np.random.default_rng(seed)
    m = int(rng.choice([3, 5, 10]))
    t = max(1, m // 5)
    prefix = rng.choice(["", "model."])
    heads = {f"heads.{site}.weight": (int(rng.integers(2, 9)), WIDTH) for site in range(m)}
    frozen = {"stem.weight": (WIDTH, WIDTH), "probe.weight": heads["heads.0.weight"], "stem.bias": (WIDTH,)}
    if seed % 2:  # at the top level, only its shape tells a frozen layer from a head
        heads = {f"head{site}.weight": (12, WIDTH) for site in range(m)}
    shapes = {"body.weight": (WIDTH, WIDTH), **heads, **frozen}
    updates = honest_updates(shapes, heads, seed, decay=rng.choice([0, 1e-3]))
    if rng.random() < 1 / 3 and m > 3:
        updates[-1] = {name: np.zeros(shape) for name, shape in shapes.items()}  # an honest node that has stopped
    longest_head = max(norm(update[head]) for update in updates[t:] for head in heads)
    for attacker in range(t):
        norms = rng.choice([0, 1e-4, 30, 100], len(shapes))  # short enough for the length screen
        directions = {name: np.ones(shape) / np.sqrt(np.prod(shape)) for name, shape in shapes.items()}
        updates[attacker] = {name: length * directions[name] for name, length in zip(shapes, norms, strict=True)}

    aggregate = Aggregator(trim=t, seed=seed, filters=rng.choice([None, "array-limit"]))
    step = aggregate([{prefix + name: array for name, array in update.items()} for update in updates])
    assert not any(step[prefix + name].any() for name in frozen)
    assert max(norm(step[prefix + head]) for head in heads) <= 2 * longest_head * (1 + 1e-4)


@pytest.mark.parametrize("seed", range(effort(40, 1000)))
def test_no_frozen_layer_moves_among_counterparts_that_all_nodes_train_however_unevenly(seed):
    rng = np.random.default_rng(seed)
    m = (3, 3, 5, 10)[seed % 4]
    t = max(1, m // 5)
    norms = rng.lognormal(0, 3, (m, 4)).clip(max=1)  # by node and layer
    norms[t:, 1] = norms[:t, 0] = 1  # so that the length screen drops no honest node
    norms[t:, 0] = 0
    norms[:t, 1:] *= rng.integers(2, size=(t, 3))
    norms[-1] *= rng.integers(2)
    updates = [{f"layers.{layer}.weight": np.full(HEAD, value) for layer, value in enumerate(row)} for row in norms]
    assert not Aggregator(trim=t, filters="array-limit")(updates)["layers.0.weight"].any()


@pytest.mark.parametrize("seed", range(effort(40, 1000)))
def test_whichever_experts_the_nodes_skip_attackers_stay_within_twice_an_honest_one(seed):
    rng = np.random.default_rng(seed)
    m = (3, 5, 10)[seed % 3]
    t = max(1, m // 5)
    experts = [f"experts.{number}.weight" for number in range(4)]
    scales = rng.uniform(0.01, 0.2, (m, 4)) * (rng.random((m, 4)) < 0.7)
    scales[:t] = rng.choice([0, 1e-4, 10], (t, 4))
    updates = []
    for node, row in enumerate(scales):
        update = {name: np.full(HEAD, scale) for name, scale in zip(experts, row, strict=True)}
        updates.append(update | {"body.weight": np.ones((WIDTH, WIDTH)), "stem.weight": np.full(HEAD, float(node < t))})
    step = Aggregator(trim=t, filters="array-limit")(updates)
    longest = max(norm(update[name]) for update in updates[t:] for name in experts)
    assert max(norm(step[name]) for name in experts) <= 2 * longest * (1 + 1e-4)
    assert not step["stem.weight"].any()


def model_with_heads(sites):
    heads = {f"heads.{site}.weight": noise(1, site, shape=HEAD) for site in range(sites)}
    return {"w": noise(0), "frozen": noise(2), **heads}


def halfway(model, names):
    return model | {name: model[name] / 2 for name in names}


def own_head(model, node, round_):
    return halfway(model, {"w", f"heads.{node}.weight"}.intersection(model))


def head_shares(trained, model):
    """Return how much of each head's norm is left."""
    return [norm(trained[name]) / norm(model[name]) for name in model if name.startswith("heads")]


class Averaging(FedAvg):
    def aggregate_train(self, server_round, replies):
        models = [values(reply.content["arrays"]) for reply in replies]
        return record({name: np.mean([model[name] for model in models], axis=0) for name in models[0]}), None


def root(server_round, arrays):
    model = values(arrays)
    return record(halfway(model, model.keys() - {"frozen"}))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "fraction", "table", "options"),
    [
        pytest.param(FedAvg, 1.0, {}, {}, id="default"),
        pytest.param(FedAvg, 0.5, {}, {}, id="sampled"),
        pytest.param(FedAvg, 1.0, {"bits": "auto"}, {}, id="auto"),
        pytest.param(Averaging, 1.0, {}, {}, id="subclass"),
        pytest.param(FedAvg, 1.0, {}, {"root": root}, id="root"),
    ],
)
def test_heads_train_in_a_resumed_run_as_under_fedavg(kind, fraction, table, options, tmp_path):
    model = model_with_heads(10)
    federation = Federation(own_head, nodes=10, **table)
    for rounds in (2, 4):
        inner = kind(fraction_train=fraction, fraction_evaluate=0.0)
        strategy = configured_strategy(inner, federation.config, **options)
        trained = federation.run(model, rounds, strategy=strategy, wrap=lambda strategy: Checkpointed(strategy, tmp_path))
    for site, share in enumerate(head_shares(trained, model)):
        rounds_trained = sum(("train", round_, site) in federation.received for round_ in range(1, 5))
        assert share == pytest.approx((1 - 0.05 / fraction) ** rounds_trained, abs=0.03)
    assert np.array_equal(trained["frozen"], model["frozen"])
    assert not any(report.findings for report in strategy.reports)


@pytest.mark.slow
def test_the_only_site_with_a_head_gets_a_finding_whose_setting_trains_it():
    model = model_with_heads(1)
    federation = Federation(own_head)
    assert head_shares(federation.run(model), model) == [1]
    (finding,) = federation.strategy.reports[-1].findings
    assert (finding.kind, finding.level, len(finding.causes)) == ("lone array", "unusual", 2)

    setting = tomllib.loads(re.search(r"robustcomp\.\S+ = \S+$", finding.advice)[0])
    advised = Federation(own_head, **setting["robustcomp"])
    assert advised.config == flatten(setting)
    assert head_shares(advised.run(model), model) == pytest.approx([0.9**4], abs=0.03)
