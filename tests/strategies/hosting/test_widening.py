"""The app's strategy reads a bfloat16 model as float32, and the nodes get it as bfloat16."""

import copy
import pickle

import pytest
import torch
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg, FedAvgM

from flwr_robustcomp import Arraywise, Decompressed, configured_mod, configured_strategy, from_arrays, to_arrays
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.strategies.hosting import StrategyAdapter
from flwr_robustcomp.strategies.nodes.ledger import Ledger
from flwr_robustcomp.strategies.policy import Policy
from tests.support.allocations import allocated
from tests.support.federation import noise

START = {"w": torch.from_numpy(noise(0)).bfloat16(), "norm": torch.ones(8)}
DTYPES = {name: tensor.dtype for name, tensor in START.items()}
COPIES = {
    "copy": lambda arrays: arrays.copy(),
    "deep copy": copy.deepcopy,
    "pickle": lambda arrays: pickle.loads(pickle.dumps(arrays)),
    "rebuilt": lambda arrays: ArrayRecord({name: Array(array.numpy()) for name, array in arrays.items()}),
    "state dict": lambda arrays: ArrayRecord(arrays.to_torch_state_dict()),
}


def run(strategy):
    """Return the final model, and the ArrayRecords that each message brought to the app."""
    app = ClientApp(mods=[configured_mod])
    received = []

    def reply(message, **records):
        received.append({key: from_arrays(record) for key, record in message.content.array_records.items()})
        return Message(RecordDict({**records, "metrics": MetricRecord({"num-examples": 8})}), reply_to=message)

    @app.train()
    def train(message, context):
        return reply(message, arrays=to_arrays({name: 0.9 * w for name, w in from_arrays(message.content["arrays"]).items()}))

    app.evaluate()(lambda message, context: reply(message))
    with InProcessGrid(app, 3) as grid:
        return from_arrays(strategy.start(grid, to_arrays(START), 2).arrays), received


def dtypes_of(model):
    return {name: tensor.dtype for name, tensor in model.items()}


def passing(change, base=FedAvg):
    class Passing(base):
        def configure_train(self, server_round, arrays, config, grid):
            return super().configure_train(server_round, change(arrays), config, grid)

        def configure_evaluate(self, server_round, arrays, config, grid):
            return super().configure_evaluate(server_round, change(arrays), config, grid)

    return Passing()


@pytest.mark.parametrize("base", [FedAvg, FedAvgM])
@pytest.mark.parametrize("kind", COPIES)
def test_a_copy_of_the_model_travels_as_the_model_does(kind, base):
    stock, copying = configured_strategy(base(), {}), configured_strategy(passing(COPIES[kind], base), {})
    expected, _ = run(stock)
    model, received = run(copying)
    assert all(dtypes_of(records["arrays"]) == DTYPES for records in received)
    torch.testing.assert_close(model, expected, rtol=0, atol=0)
    assert [report.bytes_sent for report in copying.reports] == [report.bytes_sent for report in stock.reports]


@pytest.mark.parametrize(
    "wrap", [lambda own: configured_strategy(own, {}), lambda own: Decompressed(own, compressor=Arraywise())]
)
def test_personalised_models_are_rounded_to_bfloat16_and_other_records_are_not(wrap):
    class Personal(FedAvg):
        def configure_train(self, server_round, arrays, config, grid):
            messages = list(super().configure_train(server_round, arrays, config, grid))
            self.control = ArrayRecord({"w": Array(arrays["w"].numpy() / 3)})
            for number, message in enumerate(messages):
                self.own = ArrayRecord({**arrays, "w": Array(arrays["w"].numpy() + number / 7)})
                message.content = RecordDict({**message.content, "arrays": self.own, "global": arrays, "control": self.control})
            return messages

    strategy = wrap(personal := Personal(fraction_evaluate=0.0))
    model, received = run(strategy)
    assert dtypes_of(model) == DTYPES and not any(report.skipped or report.rejected for report in strategy.reports)
    for records in received:
        assert dtypes_of(records["arrays"]) == dtypes_of(records["global"]) == DTYPES
        assert records["control"]["w"].dtype == torch.float32
    assert any(torch.equal(records["arrays"]["w"], (START["w"].float() + 1 / 7).bfloat16()) for records in received)
    assert personal.own["w"].numpy().dtype == "float32"


def test_a_strategy_may_send_the_record_that_it_has_aggregated():
    class Keeping(FedAvg):
        def aggregate_train(self, server_round, replies):
            self.kept, metrics = super().aggregate_train(server_round, replies)
            return self.kept, metrics

        def configure_evaluate(self, server_round, arrays, config, grid):
            return super().configure_evaluate(server_round, self.kept, config, grid)

    _, received = run(configured_strategy(Keeping(), {}))
    assert all(dtypes_of(records["arrays"]) == DTYPES for records in received)


@pytest.mark.parametrize("strategy", [FedAvg(), FedAvgM(), passing(copy.deepcopy)], ids=["stock", "optimiser", "deep copy"])
def test_a_model_that_is_not_read_is_not_widened(strategy):
    arrays = to_arrays({"w": torch.ones(1000, 1000, dtype=torch.bfloat16)})
    adapter = StrategyAdapter(strategy, Ledger(Policy()))
    with InProcessGrid(ClientApp(), 3) as grid:
        assert allocated(lambda: adapter.train_messages(1, arrays, ConfigRecord(), grid)) < arrays.count_bytes() / 4
