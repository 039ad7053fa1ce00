"""The guarantees on the model in docs/reference/threat-model.md, through the whole default chain, however a run begins."""

import logging
from dataclasses import dataclass

import numpy as np
import pytest
from flwr.app import Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import configured_mod, configured_strategy
from flwr_robustcomp.defence.survivors import RelaxedLimits
from flwr_robustcomp.filters.vectors import MOST_SHARE
from flwr_robustcomp.randomness import seeded_python
from flwr_robustcomp.simulations import ClockedGrid, InProcessGrid
from flwr_robustcomp.stages import Stage
from tests.support.effort import effort
from tests.support.federation import noise, record, values

FIRST = 1000
ARRAYS = {"body": slice(0, 16_400), "head": slice(16_400, 16_500), "frozen": slice(16_500, 16_600)}
D = 16_600
ROUNDS = 4
SLACK = 1 + 1e-3

STARTS = {"noisy": (0.05, 0.0), "agreeing": (0.8, 0.0), "trained": (0.0, 0.8)}
"""The shares of an update's energy that all nodes have in common, and that only its own node repeats."""

pytestmark = [pytest.mark.parametrize("start", STARTS), pytest.mark.parametrize("seed", range(effort(2, 60)))]


def norm(x):
    return np.linalg.norm(x, axis=-1)


def flat(model):
    return np.concatenate([model[name] for name in ARRAYS])


@dataclass
class Seen:
    """A round: its step, the new running variance, and the final `Survivors`."""

    survivors: object
    step: np.ndarray = None
    variance: np.ndarray = None

    @property
    def nodes(self):
        return np.array(self.survivors.round_.nodes) - FIRST

    @property
    def mean(self):
        momentum = self.survivors.momentum_by_array
        return self.step if momentum is None else self.step - momentum.dense().numpy()


class Play:
    """A run of m nodes on given updates, shape (rounds, m, D). The first ``faulty`` nodes attack."""

    def __init__(self, start, seed, m=None, faulty=None):
        self.start = start
        self.rng = rng = np.random.default_rng([seed, len(start)])
        self.m = m = m or (5, 10)[seed % 2]
        self.faulty = faulty = faulty or m // 5
        common, own = STARTS[start]
        self.common = noise(seed, shape=D)
        rows = np.sqrt(common) * self.common + np.sqrt(own) * noise(seed, 1, shape=(m, D))
        rows = (rows + np.sqrt(1 - common - own) * noise(seed, 2, shape=(ROUNDS, m, D))) * rng.uniform(0.8, 1.2, (m, 1))
        rows[:, faulty:, ARRAYS["frozen"]] = 0
        self.rows = rows
        self.claims = [10**9] * faulty + [100] * (m - faulty)

    @property
    def honest(self):
        return self.rows[:, self.faulty :]

    def attack(self):
        """Let the attackers be long from the first, and put much of that into one array and one weight."""
        attack = self.rows[:, : self.faulty]
        attack[..., ARRAYS["head"]] *= self.rng.choice([1, 5])
        attack[..., 0] = 40
        attack *= self.rng.choice([4, 30, 30, -30], (self.faulty, 1))
        return self

    def run(self, settings=None, *, variances=None, seconds=None, root=None, **sampling):
        rounds = []

        class Spy(Stage):
            name = "spy"
            runs_last = True

            def __call__(self, survivors, state):
                rounds.append(Seen(survivors))
                return survivors, state

        app = ClientApp(mods=[configured_mod])

        @app.train()
        def train(message, context):
            node = context.node_config["partition-id"]
            new = moved(message.content["arrays"], self.rows[message.content["config"]["server-round"] - 1, node])
            if variances is not None:
                new["bn.running_var"] = variances[node]
            content = {"arrays": record(new), "metrics": MetricRecord({"num-examples": self.claims[node]})}
            return Message(RecordDict(content), reply_to=message)

        models = []
        model = {name: 500 * noise(3, shape=D)[part].astype(float) for name, part in ARRAYS.items()}
        if variances is not None:
            model["bn.running_var"] = np.ones(variances.shape[1])
        config = {"compressor": "identity", "strategy.seed": 0, **(settings or {})}
        config = {f"robustcomp.{key}": value for key, value in config.items()}
        options = {"stages": {"spy": Spy()}}
        if root is not None:
            options["root"] = lambda round_, arrays: record(moved(arrays, root))
        self.strategy = configured_strategy(FedAvg(fraction_evaluate=0.0, **sampling), config, **options)
        with seeded_python(0, "sample"), InProcessGrid(app, self.m, run_config=config) as grid:
            timed = ClockedGrid(grid, lambda node, size: seconds[node]) if seconds else grid
            self.strategy.start(timed, record(model), ROUNDS, evaluate_fn=lambda _, arrays: models.append(values(arrays)))
        for seen, before, after in zip(rounds, models[:-1], models[1:], strict=True):
            seen.step = flat(before) - flat(after)
            seen.variance = after.get("bn.running_var")
        self.was_lenient = RelaxedLimits in rounds[-1].survivors.notes
        return rounds


def moved(arrays, update):
    model = values(arrays)
    return model | {name: model[name] - update[part] for name, part in ARRAYS.items()}


@pytest.fixture(autouse=True)
def _quiet(caplog):
    caplog.set_level(logging.ERROR, "flwr")


def test_t_attackers_stay_within_the_bounds_on_norms_arrays_coordinates_and_weight(start, seed):
    play = Play(start, seed).attack()
    play.claims[: play.faulty] = [play.rng.choice([100, 10**9]).item()] * play.faulty
    for seen, honest in zip(play.run(), play.honest, strict=True):
        assert norm(seen.step) <= SLACK * norm(honest).max()
        assert not seen.step[ARRAYS["frozen"]].any()
        for part in ARRAYS.values():
            assert norm(seen.mean[part]) <= 2 * SLACK * norm(honest[:, part]).max()
        sizes = seen.survivors.credited_sizes
        assert sizes[seen.nodes < play.faulty].sum() <= SLACK * MOST_SHARE * sizes.sum()
        assert (sizes <= 3 * SLACK * seen.survivors.updates.sizes[seen.nodes >= play.faulty].max()).all()
    assert play.was_lenient == (start != "noisy")


def test_no_coordinate_stands_out_unless_the_round_is_lenient(start, seed):
    play = Play(start, seed)
    play.rows = np.sign(play.rows)
    play.rows[:, : play.faulty, 0] = 10**3
    for seen in play.run():
        assert abs(seen.mean[0]) <= 32 / 3 or RelaxedLimits in seen.survivors.notes


def test_momentum_among_unequal_nodes_stays_within_its_bound(start, seed):
    play = Play(start, seed).attack()
    play.claims[-2:] = [1000, 1000]
    play.rows[:, -2:] *= 3
    assert max(norm(seen.step) for seen in play.run()) <= 2.5 * SLACK * norm(play.honest).max()


@pytest.mark.parametrize("own_way", [True, False])
def test_a_fault_that_a_minority_beyond_the_trim_shares_is_dropped_or_clipped_to_a_sound_norm(start, seed, own_way):
    m = (5, 10)[seed % 2]
    play = Play(start, seed, faulty=(m - 1) // 2)
    play.claims = [100] * m
    play.rows[:, : play.faulty] += own_way * 3 * noise(seed, 4, shape=D)
    play.rows[:, : play.faulty] *= play.rng.uniform(10, 25)
    for seen, honest in zip(play.run(), play.honest, strict=True):
        assert norm(seen.step) <= SLACK * norm(honest).max()
        assert not own_way or seen.nodes.min() >= play.faulty


def test_any_minority_moves_the_model_by_at_most_five_honest_norms_whatever_sizes_it_claims(start, seed):
    play = Play(start, seed, faulty=(2, 4)[seed % 2])
    play.rows[:, : play.faulty] = play.rng.uniform(20, 90) * play.common
    assert max(norm(seen.step) for seen in play.run()) <= 5 * SLACK * norm(play.honest).max()


def test_the_length_of_an_update_that_the_screen_drops_changes_no_step(start, seed):
    steps = []
    for factor in (12, 1e3, 1e30):
        play = Play(start, seed)
        play.claims = [100] * play.m
        play.rows[2:, 0] *= -factor
        rounds = play.run()
        assert 0 not in rounds[-1].nodes
        steps.append([seen.step for seen in rounds])
    np.testing.assert_allclose(steps[1:], [steps[0]] * 2, atol=1e-6, equal_nan=False)


@pytest.mark.parametrize("beyond_trim", [False, True])
def test_running_statistics_stay_in_the_honest_range_or_near_it(start, seed, beyond_trim):
    play = Play(start, seed, faulty=beyond_trim * (2, 4)[seed % 2])
    variances = play.rng.lognormal(0, 1, (play.m, 50))
    variances[: play.faulty] *= play.rng.choice([0, 0.5, 2, 1e6], 50)
    honest = variances[play.faulty :]
    factor = SLACK * (1 + beyond_trim)
    for seen in play.run(variances=variances):
        assert (honest.min(axis=0) / factor <= seen.variance).all() and (seen.variance <= factor * honest.max(axis=0)).all()
    assert play.was_lenient == (start == "agreeing")


def test_a_sample_with_more_than_t_attackers_counts_them_near_the_median_norm(start, seed):
    play = Play(start, seed, m=11, faulty=4)
    play.rows[:, :4] *= 4
    for seen in play.run(fraction_train=0.95):
        assert seen.survivors.norms.max() <= 1.5 * SLACK * norm(play.honest).max()


def test_declared_sizes_bound_the_dropped_weight_and_each_norm(start, seed):
    play = Play(start, seed).attack()
    sizes = np.r_[[50] * play.faulty, play.rng.integers(50, 200, play.m - play.faulty)]
    roster = ", ".join(f"partition-{node}.examples = {size}" for node, size in enumerate(sizes))
    for seen, honest in zip(play.run({"strategy.roster": f"{{{roster}}}"}), play.honest, strict=True):
        weights = seen.survivors.weights
        left = sizes[seen.nodes] @ [seen.survivors.credits.get(FIRST + node, 1) for node in seen.nodes]
        assert sizes[seen.nodes[weights > 0]].sum() >= 0.75 * sizes.sum()
        pull = (weights * seen.survivors.updates.norms)[seen.nodes < play.faulty].sum()
        assert pull <= 1.5 * SLACK * norm(honest).max() * sizes[: play.faulty].sum() / left


@pytest.mark.parametrize("majority", [False, True])
def test_a_root_bounds_the_norm_and_keeps_a_frozen_array(start, seed, majority):
    play = Play(start, seed, faulty=majority * (3, 6)[seed % 2])
    root = play.honest[0].mean(axis=0)
    play.rows[:, : play.faulty] += root
    play.rows[:, : play.faulty] *= play.rng.choice([50, 1e4])
    for seen in play.run(root=root):
        assert norm(seen.mean) <= 15 * SLACK * norm(play.honest).max()
        assert not seen.step[ARRAYS["frozen"]].any()


def test_stand_ins_keep_the_bound_on_the_norm_and_make_no_run_lenient(start, seed):
    play = Play(start, seed).attack()
    slow = (play.m - 1) // 2
    play.rows[:, : play.faulty] = play.rows[0, : play.faulty]
    rounds = play.run({"arrivals.asynchronous": True}, seconds=[1] * (play.m - slow) + [8] * slow)
    assert any(report.staleness for report in play.strategy.reports)
    assert max(norm(seen.step) for seen in rounds) <= SLACK * norm(play.honest).max()
    assert start != "noisy" or not play.was_lenient
