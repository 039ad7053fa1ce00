"""Neither side makes a whole copy of the model that it does not need, in either precision."""

import functools
import math

import numpy as np
import pytest
import torch
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import RobustCompressed, configured_mod, configured_strategy, from_arrays, to_arrays
from flwr_robustcomp.clients.incoming import ARRAYS
from flwr_robustcomp.downlink import replica
from flwr_robustcomp.downlink.records import HEADER, HELD, RESEND, array_bytes
from flwr_robustcomp.flower import private_copy
from flwr_robustcomp.simulations import InProcessGrid
from tests.support.allocations import allocated
from tests.support.federation import Federation, noise

NODES, LAYERS, SHAPE = 3, 8, (192, 256)
DTYPES = pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)


@functools.cache
def drawn(*seed):
    return torch.from_numpy(noise(*seed, shape=SHAPE))


def train(message, context):
    own = drawn(2, context.node_id, message.content["config"]["server-round"])
    arrays = ArrayRecord()
    for name, array in message.content["arrays"].items():
        (w,) = from_arrays({name: array}).values()
        arrays.update(to_arrays({name: (w + 0.002 * (drawn(1) + 0.3 * own)).to(w.dtype)}))
    return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}), reply_to=message)


class Rounds:
    """A server and its nodes, whose calls a test can take apart."""

    def __init__(self, dtype, bits, layers=LAYERS, node_config=()):
        config = {"robustcomp.bits": bits}
        self.strategy = configured_strategy(FedAvg(), config)
        self.grid = InProcessGrid(ClientApp(), NODES)
        self.contexts = {node: Context(1, node, dict(node_config), RecordDict(), config) for node in self.grid.get_node_ids()}
        self.model = to_arrays({f"layer {layer}": drawn(0, layer).to(dtype) for layer in range(layers)})
        self.size = array_bytes(self.model)
        self.bits = bits
        self.round_ = 0

    def ask(self):
        self.round_ += 1
        self.messages = list(self.strategy.configure_train(self.round_, self.model, ConfigRecord(), self.grid))
        self.headers = [dict(message.content[HEADER]) for message in self.messages]
        self.replies = []

    def answer(self):
        message = self.messages.pop()
        message.content = private_copy(message.content)
        self.replies.append(configured_mod(message, self.contexts[message.metadata.dst_node_id], train))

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
    assert len(report.kept) == NODES
    assert 8 * report.bytes_received / (NODES * len(rounds.model) * math.prod(SHAPE)) == pytest.approx(rounds.bits, rel=0.1)
    return np.array([rounds.size, asking, answering, aggregating])


@DTYPES
@pytest.mark.parametrize("bits", [2, 0.25])
def test_each_phase_grows_only_by_the_model_that_is_its_result(dtype, bits, small_groups, tmp_path):
    small, large = (allocations(Rounds(dtype, bits, layers, {"robustcomp.state_folder": str(tmp_path)})) for layers in (16, 48))
    _, asking, answering, aggregating = (large - small) / (large - small)[0]
    assert asking < 1.5  # the next replica, and its change
    assert answering < 2.3  # the model for the app, and its reply
    clipped_sum = 4 / dtype.itemsize if bits == 2 else 1  # in float32, which gives way to the next model
    assert aggregating < clipped_sum + 0.6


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


def test_the_slow_hashes_end_once_the_nodes_have_answered(monkeypatch):
    rounds = Rounds(torch.float32, 2).play(1)
    assert {header["format"] for header in rounds.headers} == {2}
    monkeypatch.setattr(replica, "hashlib", None)
    monkeypatch.setattr(replica, "zlib", None)
    rounds.play(2)
    assert {header["format"] for header in rounds.headers} == {3}
    assert all(len(report.kept) == NODES and not report.resent for report in rounds.strategy.reports)


@DTYPES
def test_the_fast_digest_finds_one_wrong_weight(dtype):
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
