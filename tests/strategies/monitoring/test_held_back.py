"""Findings name the nodes that the defence holds back, and their advice brings the data of honest ones in."""

import re
import tomllib

import numpy as np
import pytest
import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss

from flwr_robustcomp import Settings
from flwr_robustcomp.component import flatten
from flwr_robustcomp.roster import load_roster
from tests.support.effort import effort
from tests.support.federation import Federation, noise, record, values
from tests.support.weighted_rounds import FIRST, SIZES, mean_of, replies_of, similar, step_of, strategy_of, warnings_in


def pasted(caplog):
    """Return the table that the one warning in the log prints."""
    (line,) = re.findall(r"robustcomp\.strategy\.\w+ = .*$", caplog.text, re.MULTILINE)
    return tomllib.loads(line)["robustcomp"]


def new_site():
    """A model has converged on four sites. The images of a fifth are upside down; the error there counts."""
    images, labels = map(torch.tensor, load_digits(return_X_y=True))
    order = torch.randperm(len(labels))
    images, labels = images[order].float() / 16, labels[order]
    turned, net = images.view(-1, 8, 8).flip(1).flatten(1), nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 10))

    def epoch(inputs, rows):
        optimiser = torch.optim.SGD(net.parameters(), 0.1)
        for batch in rows.split(16):
            optimiser.zero_grad()
            cross_entropy(net(inputs[batch]), labels[batch]).backward()
            optimiser.step()

    for _ in range(20):
        epoch(images, torch.arange(1400)[torch.arange(1400) % 5 < 4])
    return (
        net,
        5,
        lambda node: epoch(turned if node == 4 else images, torch.arange(node, 1400, 5)),
        lambda: epoch(torch.where(torch.arange(len(labels))[:, None] % 5 == 4, turned, images), torch.randperm(280)),
        lambda: (net(turned[1400:]).argmax(1) != labels[1400:]).float().mean().item(),
    )


def unequal_loads():
    """Eight sites forecast loads from 0.05 to 1 with one scaler, so the large ones send longer updates."""
    time = torch.arange(700.0)
    shapes = [1 + 0.5 * torch.sin(time * 0.262 + k) + 0.3 * torch.sin(time * 6.283 / (7 + k)) for k in range(8)]
    windows = (torch.logspace(-1.3, 0, 8)[:, None] * (torch.stack(shapes) + 0.05 * torch.randn(8, 700))).unfold(1, 49, 1)
    net = nn.Sequential(nn.Linear(48, 128), nn.ReLU(), nn.Linear(128, 96), nn.ReLU(), nn.Linear(96, 1))

    def loss(rows):
        return mse_loss(net(rows[..., :48]), rows[..., 48:])

    def epoch(rows):
        optimiser = torch.optim.SGD(net.parameters(), 0.02, 0.9)
        for batch in torch.randperm(400).split(32):
            optimiser.zero_grad()
            loss(rows[batch]).backward()
            optimiser.step()

    mixed = windows[torch.arange(400) % 8, torch.arange(400)]
    return net, 8, lambda node: epoch(windows[node]), lambda: epoch(mixed), lambda: loss(windows[:, 400:]).item() ** 0.5


@pytest.mark.slow
@pytest.mark.parametrize("problem", [new_site, unequal_loads])
def test_the_advised_root_gives_fedavgs_error_and_so_does_trust(problem, caplog):
    generator_states = {}

    def load(model):
        net.load_state_dict({name: torch.tensor(array) for name, array in model.items()})

    def weights():
        return {name: tensor.numpy().copy() for name, tensor in net.state_dict().items()}

    def fit(model, node, round_):
        load(model)
        torch.manual_seed(100 * round_ + node)
        train(node)
        generator_states[round_] = torch.get_rng_state()
        return weights()

    def root(round_, arrays):
        load(values(arrays))
        torch.set_rng_state(generator_states[round_])  # a root that needs particular draws sets them itself
        train_on_all_kinds()
        return record(weights())

    def error_after(rounds, given=None, **options):
        load(Federation(fit, nodes=nodes, **options).run(first, rounds, **(given or {})))
        return error()

    with torch.random.fork_rng():
        torch.manual_seed(0)
        net, nodes, train, train_on_all_kinds, error = problem()
        first = weights()
        error_after(5)
        named = re.findall(r"node (.*) has looked unusual .*\((?:long|opposed)\).*root=", caplog.text)
        long = re.findall(r"partition-\d", " ".join(named))
        assert f"partition-{nodes - 1}" in long
        roster = "{" + ", ".join(f"{key}.trusted = true" for key in long) + "}"
        limit = 1.25 * error_after(15, mod=None)
        assert error_after(15, {"root": root}) < limit and error_after(15, strategy={"roster": roster}) < limit


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(effort(6, 60)))
def test_equal_iid_nodes_get_no_warning(seed):
    rng = np.random.default_rng(seed)
    nodes, spread, shape = int(rng.integers(3, 13)), rng.lognormal(), [(8, 8), (128, 160)][seed % 2]

    def fit(model, node, round_):
        gradient = model["w"] - noise(1, shape=shape) + spread * noise(seed, node, round_, shape=shape)
        return {"w": (model["w"] - 0.3 * gradient).astype(np.float32)}

    federation = Federation(fit, nodes=nodes)
    federation.run({"w": noise(0, shape=shape)}, 12, fraction_train=0.6 if nodes > 9 else 1.0)
    assert not any(report.roster_warning or report.minority_warning for report in federation.strategy.reports)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("claims", "factor", "key"),
    [([9] * 7, -1, None), ([9] * 7, 4, "roster"), (SIZES, 1, "weighting"), (SIZES, 4, "weighting"), (SIZES, -1, None)],
    ids=["dropped", "clipped", "large", "large-and-long", "large-and-dropped"],
)
def test_the_line_fits_the_cause_and_keeps_the_roster(claims, factor, key, caplog):
    rows = similar(7) * (np.array(claims)[:, None] / claims[0]) ** (0.35 if factor == 4 else 0)
    rows[0] *= factor if claims[0] == claims[1] else np.sign(factor)
    table = {"compressor": "identity", "strategy": {"roster": '{partition-3.name = "Saint Mary\'s"}', "strict": True}}
    strategy = Settings.from_run_config(flatten({"robustcomp": table})).make_strategy()
    for _ in range(8):
        step_of(strategy, rows, claims)
    _, *earlier, warning = warnings_in(caplog)  # the first says that a vector shows no inputs
    assert ["root=" in line for line in earlier] == [True] * (key == "weighting")
    assert f"partition-0 [{FIRST}]" in warning
    if key is None:  # a node that opposes the others may have a bug
        assert "root=" in warning and "run config" not in warning and "trust" not in warning
        return
    line = pasted(caplog)["strategy"]
    assert list(line) == [key]
    assert key == "roster" or f"({claims[0] / sum(claims):.0%})" in warning
    strategy = Settings.from_run_config(flatten({"robustcomp": table | {"strategy": table["strategy"] | line}})).make_strategy()
    counted = rows.copy()
    if key == "roster":  # the other nodes are still clipped to the third largest norm
        norms = np.linalg.norm(rows, axis=1)
        counted[1:] *= np.minimum(1, np.sort(norms)[-3] / norms[1:, None])
    assert step_of(strategy, rows, claims) == mean_of(counted, claims)
    assert strategy.reports[-1].names == {FIRST + 3: "Saint Mary's"}


@pytest.mark.parametrize(
    ("name", "text"), [("sites.toml", 'partition-3.name = "Secret"'), ("sites.csv", "node_id,name\npartition-3,Secret")]
)
def test_a_roster_in_a_file_is_not_printed_for_the_run_config(name, text, tmp_path, caplog):
    (file := tmp_path / name).write_text(text, encoding="utf-8")
    config = {"robustcomp.compressor": "identity", "robustcomp.strategy.roster": str(file), "robustcomp.strategy.strict": True}
    strategy, rows = Settings.from_run_config(config).make_strategy(), similar(7)
    rows[0] *= 4
    for _ in range(3):
        step_of(strategy, rows)
    (warning,) = [line for line in warnings_in(caplog) if "partition-0" in line]
    assert "trusted = true" in warning and "Secret" not in warning


def test_a_node_that_is_held_back_now_and_then_is_not_named():
    strategy = strategy_of()
    for round_ in range(9):
        rows = similar(7)
        rows[0] *= 100 if round_ % 3 else 1
        step_of(strategy, rows)
    assert [bool(report.trimmed or report.filtered) for report in strategy.reports] == [False, True, True] * 3
    assert not any(report.roster_warning for report in strategy.reports)


@pytest.mark.parametrize(("claim", "trusted"), [(2**53, {"partition-1"}), (3.5, {"partition-0", "partition-1"})])
def test_the_line_trusts_no_node_whose_size_it_would_hand_the_model_to(claim, trusted, caplog):
    strategy, rows = strategy_of(strict=True), similar(10)
    rows[:2] *= 4.5
    for _ in range(3):
        replies = replies_of(strategy, rows)
        replies[0].content["metrics"]["num-examples"] = claim
        strategy.aggregate_train(1, replies)
    line = re.findall(r"robustcomp\.strategy\.\w+ = .*$", caplog.text, re.MULTILINE)[-1]
    assert load_roster(tomllib.loads(line)["robustcomp"]["strategy"]["roster"]).sites.keys() == trusted
