"""Frozen arrays reach the nodes bit for bit, and travel once, whatever their dtype."""

import numpy as np
import pytest
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.server.strategy import FedAvg as OldFedAvg
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import Checkpointed, configured_mod, configured_strategy
from flwr_robustcomp.compressors.coding.values import narrowed
from flwr_robustcomp.randomness import seeded_python
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.wire import npy
from flwr_robustcomp.wire.downlink.records import reference_digests
from tests.support import old_apps
from tests.support.effort import effort
from tests.support.federation import noise

FLOATS = ("float32", "float16", "bfloat16", "float64")
TABLES = [{}, {"bits": "auto"}, {"downlink.initial_arrays": f"{__name__}:initial_arrays"}, {"bits": 0.25}]
NODES = 6
FROZEN_ROWS = slice(5, 99, 3)


def frozen_arrays():
    """Return an array of each dtype, all of different shapes."""
    rng = np.random.default_rng(0)
    arrays = {dtype: narrowed(noise(7, shape=(40, 50 + index)), dtype) for index, dtype in enumerate(FLOATS)}
    for values in arrays.values():
        values[0, :2] = -0.0, 0.0
    for index, dtype in enumerate(("uint8", "int8", "int32", "int64")):
        arrays[dtype] = rng.integers(np.iinfo(dtype).min, np.iinfo(dtype).max, (40, 60 + index), dtype)
    arrays["bool"] = rng.random((40, 70)) < 0.5
    arrays["complex64"] = noise(8, shape=(40, 142)).view(np.complex64)
    arrays["bn.running_mean"] = noise(9, shape=(2000,))
    return arrays


FROZEN = frozen_arrays()


def as_record(model):
    return ArrayRecord({name: npy.write(npy.Stored.of(values, values.dtype.name)) for name, values in model.items()})


def initial_arrays(context):
    """Give every other node the frozen arrays."""
    return as_record(FROZEN) if context.node_config["partition-id"] % 2 else []


class Run:
    """A federation that trains some rows of "w". Each node may lose its state once, with a chance of ``restarts``."""

    def __init__(self, seed, table, restarts):
        self.config = {f"robustcomp.{key}": value for key, value in table.items()}
        self.models = []
        self.uploads = []
        self.repeated = []
        downloaded = {node: set() for node in range(NODES)}

        def tap(message, context, call_next):
            node, round_ = context.node_config["partition-id"], message.content["config"]["server-round"]
            if node not in restarted and rng.random() < restarts:
                restarted.add(node)
                context.state.clear()
                downloaded[node].clear()
            arrays = message.content["arrays"]
            names = {label.rpartition(":")[2] for label in arrays.keys() - reference_digests(arrays).keys()} & FROZEN.keys()
            reply = call_next(message, context)
            if "metrics" in reply.content:
                self.repeated += [(round_, node, name) for name in names & downloaded[node]]
                downloaded[node] |= FROZEN.keys()
            self.uploads.append(sum(len(array.data) for array in reply.content.get("arrays", {}).values()))
            return reply

        def answer(message, context):
            model = {name: npy.read(array).view for name, array in message.content["arrays"].items()}
            self.models.append(model)
            content = RecordDict({"metrics": MetricRecord({"num-examples": 1})})
            if message.metadata.message_type == "train":
                step = 0.02 * noise(1, message.content["config"]["server-round"])
                step[FROZEN_ROWS] = 0
                content["arrays"] = as_record(model | {"w": narrowed(model["w"] + step, model["w"].dtype.name)})
            return Message(content, reply_to=message)

        rng, restarted = np.random.default_rng(seed), set()
        app = ClientApp(mods=[tap, configured_mod])
        app.train()(answer)
        app.evaluate()(answer)
        self.grid = InProcessGrid(app, NODES, run_config=self.config)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(effort(8, 96)))
def test_frozen_arrays_and_rows_arrive_exactly_and_travel_once(seed, tmp_path):
    rng = np.random.default_rng(seed)
    start = {"w": narrowed(noise(0), FLOATS[(seed + seed // 4) % 4]), **FROZEN}
    run = Run(seed, TABLES[seed % 4], restarts=rng.choice([0, 0.05]))
    sampling = {"fraction_train": rng.choice([0.34, 0.34, 1.0]), "fraction_evaluate": rng.choice([0.0, 0.34])}
    with seeded_python(seed, "sample"):
        for rounds in (rng.integers(1, 10), 14):
            strategy = configured_strategy(FedAvg(**sampling), run.config)
            result = Checkpointed(strategy, tmp_path).start(run.grid, as_record(start), int(rounds))
    final = {name: npy.read(array).view for name, array in result.arrays.items()}
    assert (final["w"] != start["w"]).mean() > 0.5
    for model in (*run.models, final):
        assert [
            name for name, x in FROZEN.items() if (model[name].dtype, model[name].tobytes()) != (x.dtype, x.tobytes())
        ] == []
        assert model["w"][FROZEN_ROWS].tobytes() == start["w"][FROZEN_ROWS].tobytes()
    assert run.repeated == []
    assert max(run.uploads) < start["w"].size / 4 + 1000


def test_under_the_old_api_frozen_arrays_arrive_exactly_and_are_not_uploaded():
    class Client(old_apps.Client):
        def fit(self, parameters, config):
            received.append([values.tobytes() for values in parameters[1:]])
            return [parameters[0] + 0.02 * noise(1), *parameters[1:]], 1, {}

    received, frozen = [], [FROZEN["float32"], FROZEN["uint8"]]
    start = old_apps.parameters([noise(0), *frozen])
    client = old_apps.client_app([configured_mod], lambda node: Client(node, {}))
    strategy = old_apps.run(client, lambda: configured_strategy(OldFedAvg(initial_parameters=start, accept_failures=False), {}))
    assert received == [[values.tobytes() for values in frozen]] * 8
    assert strategy.reports[-1].bytes_received < 4 * (noise(0).size / 4 + 500)
    assert strategy.reports[-1].bytes_sent < 4 * (noise(0).size * 1.3 + sum(values.nbytes for values in frozen))
