"""``policy.keep_best`` returns the best model, ``policy.stop_after`` ends the run, and t liars control neither."""

import copy
import math

import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import Checkpointed, ConfigurationError, Settings, configured_mod, configured_strategy
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.strategies.progress.best import BestModel
from flwr_robustcomp.strategies.replies.evaluation import Evaluation
from tests.support.effort import effort
from tests.support.federation import record, values

START = {"w": np.zeros(4)}


def place(arrays):
    """Each round adds 1 to the weights, and the loss is lowest at 3."""
    return round(float(values(arrays)["w"].mean()), 3)


def evaluate(server_round, arrays):
    loss = 10 + abs(place(arrays) - 3)
    return MetricRecord({"loss": loss, "gain": -loss, "neg_loss": -loss})


def run(make=lambda config: configured_strategy(FedAvg(), config), evaluate_fn=evaluate, rounds=20, **policy):
    """Return the result, and the last round in which a node got a message."""
    config = {f"robustcomp.policy.{key}": value for key, value in ({"keep-best": "loss", "stop-after": 2} | policy).items()}
    app, asked = ClientApp(mods=[configured_mod]), [0]

    def answer(message, context):
        asked.append(message.content["config"]["server-round"])
        arrays = message.content["arrays"]
        content = {"metrics": MetricRecord({"num-examples": 5, **evaluate(0, arrays)})}
        if message.metadata.message_type == "train":
            content["arrays"] = record({"w": values(arrays)["w"] + 1})
        return Message(RecordDict(content), reply_to=message)

    app.train()(answer)
    app.evaluate()(answer)
    with InProcessGrid(app, 5, run_config=config) as grid:
        return make(config).start(grid, record(START), rounds, evaluate_fn=evaluate_fn), max(asked)


class OwnStart(FedAvg):
    def start(self, *args, **options):
        return copy.copy(super().start(*args, **options))


SERVERS = {
    "stock": lambda config: configured_strategy(FedAvg(), config),
    "ours": lambda config: Settings.from_run_config(config).make_strategy(),
    "decompressed": lambda config: Settings.from_run_config(config | {"robustcomp.strategy": "fed-avg"}).make_strategy(),
    "sampled": lambda config: configured_strategy(FedAvg(fraction_train=0.6, fraction_evaluate=0.8), config),
    "own start": lambda config: configured_strategy(OwnStart(), config),
}


@pytest.mark.slow
@pytest.mark.parametrize("evaluate_fn", [evaluate, None, lambda *_: None], ids=["server", "nodes", "only saving"])
@pytest.mark.parametrize("server", SERVERS)
def test_the_run_stops_and_returns_the_best_model(server, evaluate_fn):
    result, last = run(SERVERS[server], evaluate_fn)
    assert (place(result.arrays), result.best_round, place(result.last_arrays), last) == (3, 3, 5, 5)
    assert [*result.evaluate_metrics_clientapp] == [1, 2, 3, 4, 5]


@pytest.mark.slow
@pytest.mark.parametrize("evaluate_fn", [evaluate, None, lambda *_: None], ids=["server", "nodes", "only saving"])
@pytest.mark.parametrize("rounds", [4, 7], ids=["to the end", "stopped"])
def test_an_overridden_start_sees_the_best_model(rounds, evaluate_fn):
    class Saving(FedAvg):
        def start(self, *args, **options):
            return place(super().start(*args, **options).arrays)

    assert run(lambda config: configured_strategy(Saving(), config), evaluate_fn, rounds)[0] == 3


def test_a_start_that_hides_its_last_round_is_refused():
    class Endless(FedAvg):
        def start(self, grid, arrays, *args, **options):
            self.configure_train(1, arrays, ConfigRecord(), grid)

    with pytest.raises(ConfigurationError, match="num_rounds"):
        run(lambda config: configured_strategy(Endless(), config))


def test_without_a_patience_all_rounds_run():
    result, last = run(rounds=7, **{"keep-best": "gain:max", "stop-after": 0})
    assert (place(result.arrays), place(result.last_arrays), last) == (3, 7, 7)


def test_without_the_settings_the_last_model_returns():
    result, _ = run(rounds=7, **{"keep-best": "", "stop-after": 0})
    assert place(result.arrays) == 7 and not hasattr(result, "best_round")


@pytest.mark.parametrize("evaluate_fn", [evaluate, None])
def test_a_second_start_begins_afresh(evaluate_fn):
    strategy = configured_strategy(FedAvg(), {"robustcomp.policy.keep_best": "loss", "robustcomp.policy.stop_after": 2})
    run(lambda _: strategy, evaluate_fn)
    assert run(lambda _: strategy, evaluate_fn, rounds=2)[0].best_round == 2


@pytest.mark.slow
@pytest.mark.parametrize("evaluate_fn", [evaluate, None])
def test_a_checkpoint_keeps_the_best_model_and_the_stop(evaluate_fn, tmp_path):
    def make(config):
        return Checkpointed(configured_strategy(FedAvg(), config), tmp_path, every=4)

    runs = [run(make, evaluate_fn, rounds, **{"stop-after": after}) for rounds, after in ((4, 2), (9, 2), (9, 2), (9, 4))]
    assert [(place(result.arrays), last) for result, last in runs] == [(3, 4), (3, 5), (3, 0), (3, 7)]
    assert [place(result.last_arrays) for result, _ in runs] == [4, 5, 5, 7]
    assert runs[-1][0].evaluate_metrics_clientapp[7]["loss"] == pytest.approx(14)


@pytest.mark.parametrize("evaluate_fn", [evaluate, None])
def test_an_unknown_metric_is_refused_with_the_known_ones(evaluate_fn):
    with pytest.raises(ConfigurationError, match=r"keep_best.*gain, loss.*'val_loss'"):
        run(evaluate_fn=evaluate_fn, rounds=2, **{"keep-best": "val_loss"})


def test_a_resumed_run_loses_no_best_model_to_a_new_setting(tmp_path):
    def make(config):
        return Checkpointed(configured_strategy(FedAvg(), config), tmp_path)

    run(make, rounds=3, **{"keep-best": "", "stop-after": 0})
    with pytest.raises(ConfigurationError, match="gain, loss"):
        run(make, rounds=4, **{"keep-best": "val_loss"})
    assert run(make, rounds=4)[0].best_round == 3
    with pytest.raises(ConfigurationError, match=r"^policy.keep_best must be 'loss:min'"):
        run(make, rounds=5, **{"keep-best": "gain:max"})
    assert place(run(make, rounds=5)[0].arrays) == 3


@pytest.mark.parametrize("evaluate_fn", [evaluate, None])
def test_a_run_that_stopped_by_the_wrong_direction_goes_on_when_resumed(evaluate_fn, tmp_path):
    def make(config):
        return Checkpointed(configured_strategy(FedAvg(), config), tmp_path)

    assert run(make, evaluate_fn, **{"keep-best": "neg_loss:min", "stop-after": 1})[0].best_round < 2  # as 0.6.0 read the name
    assert run(make, evaluate_fn, **{"keep-best": "neg_loss"})[0].best_round == 3
    with pytest.raises(ConfigurationError, match=r"finished run, .*'neg_loss:min'.* a larger policy\.stop_after"):
        run(make, evaluate_fn, **{"keep-best": "neg_loss:min"})
    with pytest.raises(ConfigurationError, match="'neg_loss:max'"):
        run(make, evaluate_fn, **{"keep-best": "neg_loss:min", "stop-after": 5})
    assert run(make, evaluate_fn, **{"keep-best": "neg_loss", "stop-after": 5})[1] == 8


def test_a_run_without_any_evaluation_warns(caplog):
    result, _ = run(lambda config: configured_strategy(FedAvg(fraction_evaluate=0.0), config), None, rounds=4)
    assert (place(result.arrays), result.best_round) == (4, None) and "no evaluation" in caplog.text
    assert place(result.last_arrays) == 4


@pytest.mark.parametrize("server", ["stock", "ours"])
def test_the_last_model_of_a_run_without_rounds_is_the_initial_one(server):
    assert place(run(SERVERS[server], rounds=0)[0].last_arrays) == 0


@pytest.mark.parametrize("policy", [{"keep-best": "gain"}, {"keep-best": True}, {"keep-best": ""}, {"stop-after": -1}])
def test_a_bad_setting_is_refused(policy):
    with pytest.raises(ConfigurationError, match=r"policy\.(keep_best|stop_after)"):
        run(**policy)


@pytest.mark.parametrize("seed", range(effort(40, 2000)))
def test_liars_neither_end_the_run_nor_pick_a_ruined_model(seed):
    rng = np.random.default_rng(seed)
    nodes = int(rng.integers(3, 12))
    liars = int(rng.integers(1, (nodes + 1) // 2))
    levels = rng.lognormal(3, 1, nodes)  # the nodes' losses differ far more than the rounds'
    ruin = rng.choice([1.0, math.nan])
    best = BestModel(metric="loss", sign=-1)
    for round_ in range(1, 13):
        losses = levels + (-0.01 * round_ if round_ <= 8 else ruin)
        losses[:liars] = rng.choice([-1e9 * round_, 1e9, math.nan])
        replies = [
            Evaluation(node, None, {}, ("loss",)) if math.isnan(loss) else Evaluation(node, None, {"loss": loss})
            for node, loss in enumerate(losses.tolist())
        ]
        best.hear_nodes(round_, replies[rng.integers(liars + 1) :], liars, record(START), alone=True)
        assert (best.round_, best.idle_rounds, best.fault) == (min(round_, 8), max(0, round_ - 8), None)


def test_a_liar_who_tips_the_vote_does_not_end_a_run_in_which_two_nodes_gain():
    best = BestModel(metric="loss", sign=-1)
    for round_ in range(1, 6):
        losses = [-round_, -round_, round_, round_, 1e9 * round_]
        replies = [Evaluation(node, None, {"loss": loss}) for node, loss in enumerate(losses)]
        best.hear_nodes(round_, replies, 1, record(START), alone=True)
    assert best.idle_rounds == 0


def hear_sample(best, round_, accuracies):
    """Return the best model's state after a sample of nodes has evaluated, and a checkpoint has kept it."""
    replies = [Evaluation(int(node), None, {"accuracy": float(value)}) for node, value in accuracies.items()]
    best.hear_nodes(round_, replies, len(replies) // 5, ArrayRecord(), alone=True)
    return BestModel.model_validate_json(best.model_dump_json(), strict=True)


@pytest.mark.parametrize("seed", range(effort(9, 2000)))
def test_one_sample_of_liars_neither_pins_an_early_model_nor_picks_a_ruined_one(seed):
    rng = np.random.default_rng(seed)
    nodes, size = [(50, 5), (100, 3), (400, 30)][seed % 3]
    levels = rng.normal(0, 0.02, nodes)
    bad_round = rng.choice([1, 2, rng.integers(3, 20), rng.integers(48, 51)])
    best = BestModel(metric="accuracy", sign=1)
    for round_ in range(1, 51):
        accuracy = 0.2 + 0.02 * min(round_, 30) if round_ <= 40 else 0.1
        sample = {node: accuracy + levels[node] for node in rng.choice(nodes, size, replace=False)}
        best = hear_sample(best, round_, dict.fromkeys(range(nodes, nodes + size), 1.0) if round_ == bad_round else sample)
    assert 27 <= best.round_ <= 40


def test_the_best_model_of_an_earlier_release_outlasts_worse_samples():
    best = BestModel(metric="accuracy", sign=1, round_=9, value=0.9, at_best={0: 0.9}, records={0: 0.9})
    for round_ in range(10, 20):
        best = hear_sample(best, round_, dict.fromkeys(range(5 * round_, 5 * round_ + 5), round_ / 100))
    assert best.round_ == 9


def test_a_first_sample_with_too_few_honest_nodes_pins_no_model():
    best = BestModel(metric="loss", sign=-1)
    for round_ in range(1, 6):
        losses = [0.0, 1 / round_, 2 / round_][: 2 if round_ == 1 else 3]
        replies = [Evaluation(node, None, {"loss": loss}) for node, loss in enumerate(losses)]
        best.hear_nodes(round_, replies, 1, record(START), alone=True)
    assert best.round_ == 5
