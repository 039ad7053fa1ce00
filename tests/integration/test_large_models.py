"""Neither side makes a whole copy of the model that it does not need, in either precision."""

import contextlib
import copy
import functools
import logging
import math
import sys
import tracemalloc

import numpy as np
import pytest
import torch
from flwr.app import ArrayRecord, ConfigRecord, Context, Error, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import RobustCompressed, configured_mod, configured_strategy, from_arrays, kernels, to_arrays
from flwr_robustcomp._internal import heap
from flwr_robustcomp.clients.incoming import ARRAYS
from flwr_robustcomp.compressors import by_array
from flwr_robustcomp.kernels import library
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.strategies import post_processing as draft
from flwr_robustcomp.wire.downlink.records import HELD, RESEND, array_bytes
from flwr_robustcomp.wire.flower import private_copy
from flwr_robustcomp.wire.npy import stored_bytes, view_dense
from tests.support.allocations import allocated
from tests.support.federation import Federation, noise

NODES, LAYERS, SHAPE = 3, 8, (192, 256)
READ_REPLICAS = 1 if sys.platform == "win32" else 0  # other systems map the state file
DTYPES = pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)


@functools.cache
def drawn(*seed):
    return torch.from_numpy(noise(*seed, shape=SHAPE))


def train(message, context):
    own = drawn(2, context.node_id, message.content["config"]["server-round"])
    size = context.node_config["size"]
    arrays = ArrayRecord()
    for name, array in message.content["arrays"].items():
        (w,) = from_arrays({name: array}).values()
        arrays.update(to_arrays({name: (w + 0.002 * size * (drawn(1) + 0.3 * own)).to(w.dtype)}))
    return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": size})}), reply_to=message)


class Rounds:
    """A server and its nodes, whose calls a test can take apart."""

    def __init__(self, dtype, bits, layers=LAYERS, node_config=(), sizes=(1,) * NODES):
        config = self.config = {"robustcomp.bits": bits, "seed": 0}
        self.strategy = configured_strategy(FedAvg(), config)
        self.grid = InProcessGrid(ClientApp(), len(sizes))
        self.contexts = {
            node: Context(1, node, dict(node_config, size=size), RecordDict(), config)
            for node, size in zip(self.grid.get_node_ids(), sizes, strict=True)
        }
        self.model = to_arrays({f"layer {layer}": drawn(0, layer).to(dtype) for layer in range(layers)})
        self.size = array_bytes(self.model)
        self.bits = bits
        self.round_ = 0

    def ask(self):
        self.round_ += 1
        self.messages = list(self.strategy.configure_train(self.round_, self.model, ConfigRecord(), self.grid))
        self.replies = []

    def answer(self, app=train):
        message = self.messages.pop()
        message.content = private_copy(message.content)
        self.replies.append(configured_mod(message, self.contexts[message.metadata.dst_node_id], app))

    def aggregate(self):
        self.model, _ = self.strategy.aggregate_train(self.round_, self.replies)

    def play(self, rounds):
        for _ in range(rounds):
            self.ask()
            while self.messages:
                self.answer()
            self.aggregate()
        return self


def allocations(rounds):
    """Return the model's bytes, and those that the third round allocates in asking, in one node, and in aggregating."""
    rounds.play(2)
    asking, answering = allocated(rounds.ask), allocated(rounds.answer)
    while rounds.messages:
        rounds.answer()
    aggregating = allocated(rounds.aggregate)
    report = rounds.strategy.reports[-1]
    assert len(report.kept) == len(rounds.contexts)
    weights = len(report.kept) * len(rounds.model) * math.prod(SHAPE)
    assert 8 * report.bytes_received / weights == pytest.approx(rounds.bits, rel=0.1)
    return np.array([rounds.size, asking, answering, aggregating])


def growth(*args, **options):
    """Return how many bytes each phase allocates for a further byte of the model."""
    small, large = (allocations(Rounds(*args, layers=layers, **options)) for layers in (8, 24))
    return (large - small)[1:] / (large - small)[0]


@pytest.fixture
def large_arrays(small_groups, monkeypatch):
    monkeypatch.setattr(by_array, "BAND", 1 << 12)
    monkeypatch.setattr(draft, "BAND", 1 << 12)


@DTYPES
@pytest.mark.parametrize("bits", [2, 0.25])
def test_each_phase_grows_only_by_the_model_that_is_its_result(dtype, bits, large_arrays, tmp_path):
    asking, answering, aggregating = growth(dtype, bits, node_config={"robustcomp.state_folder": str(tmp_path)})
    assert asking < 1.5  # the next replica, and its change
    assert answering < 2.3 + READ_REPLICAS  # the model for the app, and its reply
    assert aggregating < 1.6  # the sum, which gives way to the next model


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64], ids=str)
@pytest.mark.parametrize("bits", [2, 0.25])
def test_large_arrays_are_computed_in_the_bytes_of_the_next_model(dtype, bits, monkeypatch):
    copied = Rounds(dtype, bits, layers=2).play(3).model
    places = {}
    put = draft.Draft.put

    def note_place(self, name, tensor):
        places[name] = tensor.data_ptr()
        put(self, name, tensor)

    monkeypatch.setattr(draft, "BAND", 1 << 12)
    monkeypatch.setattr(draft.Draft, "put", note_place)
    model = Rounds(dtype, bits, layers=2).play(3).model
    assert stored_bytes(model) == stored_bytes(copied)
    assert {name: view_dense(array).data_ptr() for name, array in model.items()} == places


def test_a_change_that_leaves_some_rows_alone_makes_no_copy_but_the_next_replica(large_arrays):
    def asking(layers):
        rounds = Rounds(torch.float32, 2, layers)
        first = from_arrays(rounds.model)
        rounds.play(1).model = to_arrays({name: w + 1e-4 * w * drawn(1) for name, w in first.items()})
        return np.array([rounds.size, allocated(rounds.ask)])

    size, asked = asking(8) - asking(4)
    assert asked < 1.5 * size


@DTYPES
@pytest.mark.parametrize("bits", [2, 0.25])
def test_momentum_and_its_step_stay_folded_and_in_the_models_precision(dtype, bits, large_arrays, caplog):
    with caplog.at_level(logging.INFO, "flwr"):
        *_, aggregating = growth(dtype, bits, sizes=(1, 1, 1, 2, 2))
    assert "catch-up begins to add momentum" in caplog.text
    assert aggregating < 1.6 + 2 * bits / 2


@DTYPES
@pytest.mark.parametrize("bits", [2, 0.25])
def test_a_run_with_momentum_resumes_to_the_same_model(dtype, bits, large_arrays):
    whole, resumed = (Rounds(dtype, bits, sizes=(1, 1, 1, 2, 2)).play(3) for _ in range(2))
    state = resumed.strategy.state()
    resumed.strategy = configured_strategy(FedAvg(), resumed.config)
    resumed.strategy.restore(state)
    assert stored_bytes(resumed.play(2).model) == stored_bytes(whole.play(2).model)


@DTYPES
@pytest.mark.parametrize("bits", [2, 0.25])
def test_threads_change_no_bit(dtype, bits, large_arrays, monkeypatch):
    alone = Rounds(dtype, bits, layers=12).play(3).model
    monkeypatch.setattr(library, "_LEAST", 1)
    monkeypatch.setattr(library, "_threads", lambda: 2)
    assert stored_bytes(Rounds(dtype, bits, layers=12).play(3).model) == stored_bytes(alone)


@pytest.mark.parametrize(("layers", "warnings"), [(8, 0), (100, 1)])
def test_the_log_says_once_that_a_large_model_lacks_the_kernels(layers, warnings, monkeypatch, caplog):
    monkeypatch.setattr(kernels, "available", lambda: (kernels.NUMPY,))
    Rounds(torch.float32, 2, layers).play(2)
    assert caplog.text.count("python -m flwr_robustcomp.kernels") == warnings


@pytest.fixture
def huge(monkeypatch, tmp_path):
    """Let every model count as huge, and return a node config with a state folder."""
    monkeypatch.setattr(heap, "_HUGE", 1)
    return {"robustcomp.state_folder": str(tmp_path)}


@DTYPES
@pytest.mark.skipif(sys.platform == "win32", reason="Windows reads a state file instead of mapping it")
def test_an_app_that_empties_its_message_frees_a_huge_model(dtype, huge):
    def emptying(message, context):
        arrays = message.content["arrays"]
        assert {type(array.data) for array in arrays.values()} == {bytes}
        arrays.clear()
        held.append(tracemalloc.get_traced_memory()[0])
        return Message(Error(0, "enough"), reply_to=message)

    held = []
    rounds = Rounds(dtype, 2, layers=48, node_config=huge).play(2)
    rounds.ask()
    allocated(lambda: rounds.answer(emptying))
    assert held[0] < 0.2 * rounds.size


@DTYPES
@pytest.mark.parametrize("seed", range(3))
def test_a_huge_replica_outlives_errors_and_kills(dtype, seed, huge, tmp_path):
    class Killed(BaseException):
        pass

    def failing(message, context):
        if rng.random() < 0.5:
            return Message(Error(0, "out of memory"), reply_to=message)
        raise Killed

    rng = np.random.default_rng(seed)
    rounds = Rounds(dtype, 2, node_config=huge)
    for _ in range(4):
        rounds.ask()
        message = rounds.messages[-1]
        for app in rng.choice([failing, train], 2):  # Flower saves none of the states that these calls leave
            lost = copy.copy(message)
            lost.content = private_copy(message.content)
            with contextlib.suppress(Killed):
                configured_mod(lost, copy.deepcopy(rounds.contexts[message.metadata.dst_node_id]), app)
        while rounds.messages:
            rounds.answer()
        rounds.aggregate()
    assert stored_bytes(rounds.model) == stored_bytes(Rounds(dtype, 2).play(4).model)
    assert len([*tmp_path.glob("*.state")]) == 2 * NODES


def test_a_replica_of_half_precision_stays_so_on_both_sides():
    rounds = Rounds(torch.bfloat16, 2).play(2)
    kept = [context.state[ARRAYS] for context in rounds.contexts.values()]
    for arrays in (*kept, rounds.strategy.state()["robustcomp.downlink.replica"]):
        assert array_bytes(arrays) == rounds.size


def test_a_node_goes_on_from_the_float32_replica_that_an_earlier_release_has_stored():
    rounds = Rounds(torch.bfloat16, 2).play(2)
    rounds.ask()
    state = rounds.contexts[rounds.messages[-1].metadata.dst_node_id].state
    state[ARRAYS] = to_arrays({name: w.float() for name, w in from_arrays(state[ARRAYS]).items()})
    state[HELD].update(format=1, dtypes=["bfloat16"] * LAYERS)
    rounds.answer()
    assert RESEND not in rounds.replies[0].content
    assert array_bytes(state[ARRAYS]) == rounds.size


@DTYPES
def test_the_digest_finds_one_wrong_weight(dtype):
    rounds = Rounds(dtype, 2).play(2)
    rounds.ask()
    state = rounds.contexts[rounds.messages[-1].metadata.dst_node_id].state
    held = from_arrays(state[ARRAYS])
    held["layer 7"][3, 5] += 1
    state[ARRAYS] = to_arrays(held)
    rounds.answer()
    assert RESEND in rounds.replies[0].content


def test_an_override_of_aggregate_still_gets_its_step_as_a_tensor():
    class Halving(RobustCompressed):
        def aggregate(self, round_, state):
            outcome = super().aggregate(round_, state)
            outcome.step.div_(2)
            return outcome

    models = []
    for kind, step_size in ((Halving, 1.0), (RobustCompressed, 0.5)):
        federation = Federation()
        like = configured_strategy(FedAvg(), federation.config)
        strategy = kind(compressor=like.packing, strict=True, step_size=step_size, seed=0, fraction_evaluate=0.0)
        models.append(federation.run(rounds=1, strategy=strategy)["w"])
    assert (models[0] == models[1]).all()
