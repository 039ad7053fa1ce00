"""What the app's strategy keeps between rounds resumes, or the resume is refused."""

import collections
import dataclasses
import json
import threading
from pathlib import Path

import numpy as np
import pytest
import torch
from flwr.app import ArrayRecord, ConfigRecord, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAdam, FedAvg
from hypothesis import given
from hypothesis import strategies as st

from flwr_robustcomp import Arraywise, Checkpointed, ConfigurationError, RobustCompressed, configured_strategy
from flwr_robustcomp.checkpoints import read_snapshot, roll_back
from flwr_robustcomp.checkpoints.values import Decoder, Encoder, Origins
from flwr_robustcomp.simulations import InProcessGrid
from tests.checkpoints.two_lines import client, start, weight
from tests.support.federation import record


class Tracker:
    def __init__(self):
        self.seen = []
        self.rate = lambda: 1 / len(self.seen)


@dataclasses.dataclass(frozen=True)
class Row:
    number: int
    window: collections.deque
    counts: dict


def scheduled():
    optimiser = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], lr=1.0)
    return {"scheduler": torch.optim.lr_scheduler.ExponentialLR(optimiser, 0.5)}


def by_config(self, config):
    config["lr"] *= 0.5


def by_counter(self, config):
    self.rounds = getattr(self, "rounds", 0) + 1
    config["lr"] = 1 / self.rounds


def by_inherited_attribute(self, config):
    self.fraction_train *= 0.99999
    config["lr"] = 1e5 * (1 - self.fraction_train)


def by_array(self, config):
    self.total += 1
    config["lr"] = float(self.total.sum())


def by_table(self, config):
    self.table["node"].append(1)
    config["lr"] = float(len(self.table["node"]))


def by_window(self, config):
    self.window.append(1)
    config["lr"] = float(len(self.window))


def by_object(self, config):
    self.tracker.seen.append(1)
    config["lr"] = self.tracker.rate()


def by_scheduler(self, config):
    (weight,) = self.scheduler.optimizer.param_groups[0]["params"]
    weight.grad = -torch.ones(1)
    self.scheduler.optimizer.step()
    self.scheduler.step()
    config["lr"] = weight.item()


def by_rows(self, config):
    self.rows.append(Row(len(self.rows), collections.deque([1], maxlen=2), collections.defaultdict(int, a=1)))
    config["lr"] = float(sum(row.number + row.window.maxlen + row.counts["b"] for row in self.rows))


def by_deletion(self, config):
    config["lr"] = vars(self).pop("warm_up", 1.0)


def by_generator(self, config):
    config["lr"] = self.rng.random()


RULES = {
    by_config: dict,
    by_counter: lambda: {"lock": threading.Lock()},
    by_inherited_attribute: dict,
    by_array: lambda: {"total": np.zeros(3)},
    by_table: lambda: {"table": collections.defaultdict(list)},
    by_window: lambda: {"window": collections.deque(maxlen=3)},
    by_object: lambda: {"tracker": Tracker()},
    by_scheduler: scheduled,
    by_rows: lambda: {"rows": []},
    by_deletion: lambda: {"warm_up": 5.0},
}


def subclass(rule, attributes=dict, base=FedAvg):
    class Own(base):
        def __init__(self, **options):
            super().__init__(**options)
            vars(self).update(attributes())

        def configure_train(self, server_round, arrays, config, grid):
            self.grid = grid
            rule(self, config)
            return super().configure_train(server_round, arrays, config, grid)

    return Own


@pytest.mark.slow
@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule.__name__)
def test_a_run_that_resumes_twice_ends_like_an_unbroken_one(rule, tmp_path):
    own = subclass(rule, RULES[rule])
    for rounds in (2, 3, 5):
        resumed = start(tmp_path / "resumed", rounds, stock=own)
    assert resumed == start(tmp_path / "unbroken", 5, stock=own)


def test_flowers_optimiser_state_is_saved_once(tmp_path):
    own = subclass(by_counter, base=FedAdam)
    start(tmp_path, 2, stock=own)
    assert set(read_snapshot(tmp_path / "checkpoint.npz").records["variables"]["saved"]) == {
        "strategy.rounds",
        "train_config.lr",
    }
    assert start(tmp_path, 4, stock=own) == start(tmp_path / "unbroken", 4, stock=own)


def test_a_subclass_of_our_strategy_resumes(tmp_path):
    def run(folder, rounds):
        strategy = subclass(by_counter, base=RobustCompressed)(compressor=Arraywise(), fraction_evaluate=0.0)
        with InProcessGrid(client(), 5) as grid:
            return weight(Checkpointed(strategy, folder).start(grid, record({"w": np.zeros(16, "f4")}), rounds).arrays)

    run(tmp_path / "resumed", 2)
    assert run(tmp_path / "resumed", 4) == run(tmp_path / "unbroken", 4)


def test_the_same_objects_go_back_with_a_rollback(tmp_path):
    own = subclass(by_counter)(fraction_evaluate=0.0)
    strategy, config = Checkpointed(configured_strategy(own, {}), tmp_path), ConfigRecord({"lr": 1.0})

    def run():
        with InProcessGrid(client(), 5) as grid:
            return weight(strategy.start(grid, record({"w": np.zeros(16, "f4")}), 4, train_config=config).arrays)

    first = run()
    roll_back(tmp_path, to=2)
    assert run() == first and own.rounds == 4


def test_a_generator_is_refused_until_the_user_gives_it_up(tmp_path):
    own = subclass(by_generator, lambda: {"rng": np.random.default_rng(0)})
    trained = start(tmp_path, 2, stock=own)
    with pytest.raises(ConfigurationError, match=r"strategy\.rng.*Generator"):
        start(tmp_path, 3, stock=own)
    assert start(tmp_path, 3, stock=own, accept=["strategy.rng"]) > trained


def test_an_iterator_is_refused(tmp_path):
    own = subclass(lambda self, config: config.update(lr=next(self.rates)), lambda: {"rates": (0.5**n for n in range(9))})
    start(tmp_path, 1, stock=own)
    with pytest.raises(ConfigurationError, match=r"strategy\.rates"):
        start(tmp_path, 2, stock=own)


def test_a_change_that_was_accepted_once_does_not_reset_the_variable_again(tmp_path):
    own = subclass(by_config)
    start(tmp_path, 1, stock=own)
    for rounds in (2, 3):
        resumed = start(tmp_path, rounds, stock=own, lr=8.0, accept=["train_config.lr"])
    assert resumed == pytest.approx(0.5 + 4 + 2)


def round_trip(value):
    encoder = Encoder({"value": value}, ["value"], Origins(), {})
    encoded, table = json.loads(json.dumps([encoder.add(value), encoder.table]))
    return Decoder(table, encoder.arrays, Origins(), {}, {}).decode(encoded)


KEYS = st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text() | st.binary()


@given(
    st.recursive(
        KEYS | st.frozensets(KEYS) | st.sets(KEYS),
        lambda inner: st.lists(inner) | st.tuples(inner, inner) | st.dictionaries(KEYS | st.tuples(KEYS), inner),
        max_leaves=12,
    )
)
def test_plain_values_come_back_equal(value):
    assert round_trip(value) == value and type(round_trip(value)) is type(value)


@pytest.mark.parametrize(
    "value",
    [
        np.float64(0.1),
        np.int8(3),
        np.arange(6, dtype=np.float16).reshape(2, 3).T,
        torch.arange(3.0).bfloat16(),
        torch.tensor(True),
        Path("a/b"),
        collections.Counter("aab"),
        RecordDict({"a": ArrayRecord([np.ones(2)]), "m": MetricRecord({"x": [1.0]}), "c": ConfigRecord({"b": b"\0"})}),
    ],
    ids=lambda value: type(value).__name__,
)
def test_other_values_keep_their_type(value):
    assert repr(round_trip(value)) == repr(value) and type(round_trip(value)) is type(value)
