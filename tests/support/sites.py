"""A federation that learns scikit-learn's digits, and whose sites can have bugs."""

import functools
from dataclasses import dataclass, field

import numpy as np
from flwr.app import Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg
from sklearn.datasets import load_digits

from flwr_robustcomp import TrustedRoot, configured_mod, configured_strategy
from flwr_robustcomp.component import flatten
from flwr_robustcomp.randomness import seeded_python
from flwr_robustcomp.simulations import ClockedGrid, InProcessGrid
from flwr_robustcomp.wire.flower.grids import PassingGrid
from tests.support.federation import noise, record, values

FIRST = 1000  # the node id of site 0
START = {"hidden": 0.15 * noise(0, shape=(64, 48)), "out": 0.15 * noise(1, shape=(48, 10))}
TEST, CLEAN = np.arange(1400, 1797), np.arange(1240, 1400)


@dataclass(frozen=True)
class Site:
    """How a site trains. All but ``turned``, for images that are upside down, are bugs."""

    scale: float = 1.0
    shift: int = 0
    rate: float = 1.0
    loads: bool = True
    claim: float = 1.0
    turned: bool = False
    rounds: range = range(1, 1000)


BUGS = {
    "input scale": Site(scale=255),
    "labels": Site(shift=1),
    "learning rate": Site(rate=100),
    "no training": Site(rate=0),
    "model not loaded": Site(loads=False),
    "false size": Site(claim=1e6),
}
"""A site with each bug, under the cause that its finding should give."""

HONEST = Site()


@functools.cache
def _digits():
    images, labels = load_digits(return_X_y=True)
    order = np.random.default_rng(0).permutation(len(labels))
    return (images[order] / 16).astype(np.float32), labels[order]


def examples(rows, site=HONEST):
    images, labels = (array[rows] for array in _digits())
    images = images.reshape(-1, 8, 8)[:, ::-1].reshape(-1, 64) if site.turned else images
    return site.scale * images, (labels + site.shift) % 10


@np.errstate(all="ignore")
def trained(model, images, labels, seed, rate=1.0):
    """Return the model after an epoch of SGD."""
    hidden, out = model["hidden"].copy(), model["out"].copy()
    for batch in np.array_split(np.random.default_rng(seed).permutation(len(labels)), max(1, len(labels) // 16)):
        features = np.maximum(images[batch] @ hidden, 0)
        logits = features @ out
        error = np.exp(logits - logits.max(axis=1, keepdims=True))
        error = 0.2 * rate / len(batch) * (error / error.sum(axis=1, keepdims=True) - np.eye(10)[labels[batch]])
        hidden -= images[batch].T @ (error @ out.T * (features > 0))
        out -= features.T @ error
    return {"hidden": hidden, "out": out}


@np.errstate(all="ignore")
def accuracy(model, site=HONEST):
    images, labels = examples(TEST, Site(turned=site.turned))
    return float(((np.maximum(images @ model["hidden"], 0) @ model["out"]).argmax(axis=1) == labels).mean())


class Subtracting(FedAvg):
    """The strategy of an app whose sites reply with updates."""

    def configure_train(self, server_round, arrays, config, grid):
        self.model = values(arrays)
        return super().configure_train(server_round, arrays, config, grid)

    def aggregate_train(self, server_round, replies):
        mean, metrics = super().aggregate_train(server_round, replies)
        return record({name: self.model[name] - array for name, array in values(mean).items()}), metrics


class OwnGrid(PassingGrid):
    def send_and_receive(self, messages, *, timeout=None):
        return self._grid.send_and_receive(messages, timeout=timeout)


@dataclass(frozen=True)
class Sites:
    """A run: the sites that differ by number, all sizes, the plugin's ``table``, and the kinds of site in the root."""

    odd: dict = field(default_factory=dict)
    sizes: tuple = (160,) * 6
    table: dict = field(default_factory=dict)
    root: tuple = ()
    sampled: int = 0
    seconds: tuple = ()
    rate: float = 1.0
    rounds: int = 10
    seed: int = 0
    updates: bool = False  # whether the sites and the root reply with old minus new weights
    root_reply: str = ""  # as told to a `TrustedRoot`
    own_grid: str = ""  # where an `OwnGrid` is: "around the grid" or "around begin"
    forgets: bool = False  # whether the sites lose their state after each message
    frozen: int = 0  # the size of a further array, which makes it pay to send the model's changes
    nodes_evaluate: bool = False  # whether they do so in place of the server

    def sent(self, model, new):
        new = model | new
        return record({name: model[name] - new[name] for name in model} if self.updates else new)

    def fit(self, model, node, round_):
        """Return a site's trained model and the size that it reports."""
        site = self.odd[node] if node in self.odd and round_ in self.odd[node].rounds else HONEST
        rows = sum(self.sizes[:node]) + np.arange(self.sizes[node])
        model = trained(model if site.loads else START, *examples(rows, site), (self.seed, node, round_), self.rate * site.rate)
        return model, int(site.claim * len(rows))

    def grid(self):
        def forget(message, context, call_next):
            context.state.clear()
            return call_next(message, context)

        app = ClientApp(mods=[forget] * self.forgets + [configured_mod])

        @app.train()
        def train(message, context):
            round_, node = message.content["config"]["server-round"], context.node_config["partition-id"]
            new, size = self.fit(model := values(message.content["arrays"]), node, round_)
            content = {"arrays": self.sent(model, new), "metrics": MetricRecord({"num-examples": size})}
            return Message(RecordDict(content), reply_to=message)

        @app.evaluate()
        def evaluate(message, context):
            site = self.odd.get(context.node_config["partition-id"], HONEST)
            metrics = MetricRecord({"num-examples": 1, "accuracy": accuracy(values(message.content["arrays"]), site)})
            return Message(RecordDict({"metrics": metrics}), reply_to=message)

        return InProcessGrid(app, len(self.sizes), run_config=self.config)

    @property
    def config(self):
        return flatten({"robustcomp": self.table}) if self.table else {}

    def strategy(self, kind=None, wrap=lambda strategy: strategy, **options):
        def root(round_, arrays):
            parts = [examples(CLEAN[i :: len(self.root)], site) for i, site in enumerate(self.root)]
            model = values(arrays)
            return self.sent(model, trained(model, *map(np.concatenate, zip(*parts, strict=True)), round_, self.rate))

        options |= {"root": TrustedRoot(root, reply=self.root_reply) if self.root_reply else root} if self.root else {}
        fraction = (self.sampled + 0.5) / len(self.sizes) if self.sampled else 1.0
        kind = kind or (Subtracting if self.updates else FedAvg)
        inner = wrap(kind(fraction_train=fraction, fraction_evaluate=float(self.nodes_evaluate)))
        return configured_strategy(inner, self.config, **options)

    def run(self, strategy=None, wrap=lambda strategy: strategy):
        """Return the strategy, and its final accuracy on the kinds of images that the sites have."""
        strategy = strategy or self.strategy()

        def evaluate(round_, arrays):
            scores = [accuracy(values(arrays), self.odd.get(node, HONEST)) for node in range(len(self.sizes))]
            return MetricRecord({"accuracy": float(np.mean(scores))})

        start = START | ({"frozen": noise(2, shape=(self.frozen,))} if self.frozen else {})
        with seeded_python(self.seed, "sample"), self.grid() as grid:
            timed = ClockedGrid(grid, lambda node, size: self.seconds[node]) if self.seconds else grid
            if self.own_grid:
                timed = OwnGrid(strategy.begin(timed) if self.own_grid == "around begin" else timed)
            result = wrap(strategy).start(
                timed, record(start), self.rounds, evaluate_fn=None if self.nodes_evaluate else evaluate
            )
        if self.nodes_evaluate:
            return strategy, result.evaluate_metrics_clientapp[self.rounds]["accuracy"]
        return strategy, result.evaluate_metrics_serverapp[self.rounds]["accuracy"]
