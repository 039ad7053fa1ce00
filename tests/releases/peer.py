"""One side of a federation of two releases, run by whichever release is imported.

The sides are two processes. Each can ask the other to `serve` a run, or to `answer` as a node; messages cross a pipe as
Flower's protocol buffers.
"""

import base64
import hashlib
import importlib
import json
import os
import re
import sys

import numpy as np
import torch
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

import flwr_robustcomp
from flwr_robustcomp import Settings, configured_mod
from flwr_robustcomp.simulations import InProcessGrid

if __package__:
    from tests.releases import stored, uneven
else:
    import stored
    import uneven

NODES = 5
SHAPES = {"a": (128, 256), "b": (20,), "c": (9, 9)}  # a smaller array would not be folded
TARGET = {name: np.random.RandomState(0).normal(size=shape) for name, shape in SHAPES.items()}

app = ClientApp(mods=[configured_mod])


def values(arrays):
    return {name: x.float().numpy() for name, x in flwr_robustcomp.from_arrays(arrays).items()}


def in_bfloat16(model):
    return flwr_robustcomp.to_arrays({name: torch.from_numpy(x).bfloat16() for name, x in model.items()})


@app.train()
def train(message, context):
    model = values(message.content["arrays"])
    rng = np.random.RandomState([context.node_id, message.content["config"]["server-round"]])
    moved = {name: x + (TARGET[name] - x) * rng.uniform(0.4, 0.6, x.shape) for name, x in model.items()}
    moved["a"][:4] = model["a"][:4]  # untouched rows travel as a mask
    arrays = ArrayRecord({name: torch.from_numpy(x).float() for name, x in moved.items()})
    if message.content["config"].get("bfloat16"):
        arrays = in_bfloat16(moved)
    return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}), reply_to=message)


@app.evaluate()
def evaluate(message, context):
    metrics = MetricRecord({"num-examples": 1, "distance": distance(message.content["arrays"])})
    return Message(RecordDict({"metrics": metrics}), reply_to=message)


def distance(arrays):
    """Return the distance of a model from the target; that of the initial model is about 1."""
    squares = sum(np.sum((x - TARGET[name]) ** 2) for name, x in values(arrays).items())
    return float(np.sqrt(squares / sum(np.sum(target**2) for target in TARGET.values())))


def forms_in(text):
    """Return the array types in a message, bundled ones included, and the format of its downlink header."""
    header = stored.from_text(text).get("robustcomp.downlink")
    stypes = {stype.decode() for stype in re.findall(rb"robustcomp/[\w+-]+/\d", base64.b64decode(text))}
    return stypes | ({f"downlink {header.get('format', 1)}"} if header else set())


class DeployedGrid(InProcessGrid):
    """A Grid that strategies do not take for a simulation."""

    wait_for_any = None


class Peer:
    def __init__(self, reader, writer):
        self._reader, self._writer, self._contexts = reader, writer, {}

    def call(self, method, *arguments):
        """Return what a method of the other side returns."""
        self._send({"method": method, "arguments": arguments})
        return self.listen()

    def listen(self):
        """Run the other side's calls until it returns a result."""
        while line := self._reader.readline():
            if "method" not in (sent := json.loads(line)):
                return sent["result"]
            self._send({"result": getattr(self, sent["method"])(*sent["arguments"])})
        raise EOFError("the other side has ended")

    def _send(self, value):
        print(json.dumps(value), file=self._writer, flush=True)

    def package(self):
        return flwr_robustcomp.__file__

    def version(self):
        return flwr_robustcomp.__version__

    def train_uneven(self, table, options):
        return uneven.run(stored.run_config(table), **options)

    def reset(self):
        self._contexts.clear()
        InProcessGrid(app, 1).close()  # it gives this process the identity that Flower needs to build a message

    def answer(self, table, node, kind, content):
        """Return a node's reply, or its error."""
        context = self._contexts.setdefault(node, Context(1, node, {}, RecordDict(), stored.run_config(table)))
        try:
            return {"content": stored.to_text(app(Message(stored.from_text(content), node, kind), context).content)}
        except Exception as error:  # noqa: BLE001 (the server's side raises it)
            return {"error": repr(error)}

    def state_of(self, node):
        return stored.to_text(self._contexts[node].state)

    def digest_of(self, content):
        """Return the digest of the EF21 estimate that consists of one packed update of the whole model."""
        wire = importlib.import_module("flwr_robustcomp.wire")
        array = stored.from_text(content)["arrays"]["x"]
        compressor = wire.compressor_of(array).for_shapes([*SHAPES.values()])
        update = compressor.decompress(wire.read_packed(array, compressor, tuple(array.shape), torch.float32))
        return hashlib.blake2b(update.numpy().tobytes(), digest_size=8).hexdigest()

    def serve(self, table, remote, rounds, only_on_server="", bfloat16=False):
        """Run a federation in which the first ``remote`` nodes belong to the other side."""
        relay, distances, errors, forms = ClientApp(), [], [], set()

        def pass_on(message, context):
            node, kind = context.node_config["partition-id"], message.metadata.message_type
            sent = {key: record.sent() if hasattr(record, "sent") else record for key, record in message.content.items()}
            request = (table, node + 1, kind, stored.to_text(RecordDict(sent)))  # bundled, as in a deployment
            reply = self.call("answer", *request) if node < remote else self.answer(*request)
            if "error" in reply:
                errors.append(reply["error"])
                raise RuntimeError(reply["error"])
            if node < remote:
                forms.update(forms_in(request[-1]), forms_in(reply["content"]))
            content = stored.from_text(reply["content"])
            if kind == "evaluate" and "distance" in content.get("metrics", ()):
                distances.append(content["metrics"]["distance"])
            return Message(content, reply_to=message)

        relay.train()(pass_on)
        relay.evaluate()(pass_on)
        self.reset()
        self.call("reset")
        strategy = Settings.from_run_config(stored.run_config(table + only_on_server)).make_strategy()
        with DeployedGrid(relay, NODES) as grid:
            initial = ArrayRecord({name: torch.from_numpy(-0.01 * target).float() for name, target in TARGET.items()})
            if bfloat16:
                initial = in_bfloat16(values(initial))
            model = strategy.start(grid, initial, rounds, train_config=ConfigRecord({"bfloat16": bfloat16})).arrays
        return {
            "faults": errors
            + [str(report.rejected or report.skipped) for report in strategy.reports if report.rejected or report.skipped],
            "rejected": [[grid.partition_of[each.node_id] for each in report.rejected] for report in strategy.reports],
            "resent": [[grid.partition_of[node] for node in report.resent] for report in strategy.reports],
            "forms": sorted(forms),
            "server": distance(model),
            "dtypes": sorted({str(x.dtype) for x in flwr_robustcomp.from_arrays(model).values()}),
            "nodes": distances[-NODES:],
            "ids": sorted(grid.partition_of, key=grid.partition_of.get),
        }


if __name__ == "__main__":
    pipe = os.fdopen(os.dup(sys.stdout.fileno()), "w")
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())  # what else is printed stays out of the pipe
    try:
        Peer(sys.stdin, pipe).listen()
    except EOFError:
        sys.exit(0)
