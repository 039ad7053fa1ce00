"""The app and the training loop that the benchmarks of single sites share."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.accuracy.faults import SOUND, Fault
from flwr_robustcomp import configured_mod
from flwr_robustcomp.clients.label_skew import Loss
from flwr_robustcomp.simulations import InProcessGrid


class Site(NamedTuple):
    """A site's examples."""

    inputs: Tensor
    labels: Tensor
    test_inputs: Tensor
    test_labels: Tensor


@dataclass(frozen=True)
class Training:
    """A site's local training. ``batches`` cuts the shuffled numbers of its examples into those of one epoch."""

    optimiser: Callable[..., torch.optim.Optimizer]
    rate: float
    batches: Callable[[Tensor], Iterable[Tensor]]
    epochs: int = 1
    loss_of: Callable[[Tensor], Loss] = lambda labels: functional.cross_entropy  # from all of the site's labels

    def fit(self, network: nn.Module, inputs: Tensor, labels: Tensor, rate_factor: float = 1.0) -> None:
        """Train a network in place."""
        optimiser = self.optimiser(network.train().parameters(), self.rate * rate_factor)
        loss = self.loss_of(labels)
        for _ in range(self.epochs):
            for batch in self.batches(torch.randperm(len(labels))):
                optimiser.zero_grad()
                loss(network(inputs[batch]), labels[batch]).backward()
                optimiser.step()


@torch.no_grad()
def measured(network: nn.Module, inputs: Tensor, labels: Tensor) -> dict[str, Any]:
    """Return a network's accuracy, from 0 to 1, and its loss."""
    logits = network.eval()(inputs)
    accuracy = (logits.argmax(dim=1) == labels).float().mean()
    return {"accuracy": float(accuracy), "loss": float(functional.cross_entropy(logits, labels))}


@dataclass
class SiteFederation:
    """Sites that all train in one network. The mappings are by a site's number, and rounds count from 1."""

    sites: Sequence[Site]
    network: nn.Module
    trainings: Sequence[Training]
    seed: int
    round_seed: Callable[[int], int]  # a site adds its number
    faults: Mapping[int, Fault] = field(default_factory=dict)
    onset: int = 1  # of the faults
    joins: Mapping[int, int] = field(default_factory=dict)  # the first round of a late site
    has_counters: bool = True  # whether BatchNorm's travel; some of Flower's strategies fail on them
    evaluated_examples: int = 250

    def __post_init__(self) -> None:
        logging.getLogger("flwr").setLevel(logging.CRITICAL)
        self.initial = self.arrays()
        self._first_lengths: dict[tuple[int, str], Tensor] = {}
        self._classes = 1 + max(int(site.labels.max()) for site in self.sites)

    def arrays(self) -> ArrayRecord:
        """Return the network as it travels."""
        return ArrayRecord(
            {name: array for name, array in self.network.state_dict().items() if array.ndim or self.has_counters}
        )

    def accuracies(self) -> list[float]:
        """Return the network's accuracy on each site's test examples, in percent."""
        return [100 * measured(self.network, site.test_inputs, site.test_labels)["accuracy"] for site in self.sites]

    def run(
        self,
        strategy: Any,
        rounds: int,
        evaluate: Callable[[int], MetricRecord | None],
        config: Mapping[str, Any] | None,
        start: ArrayRecord | None = None,
    ) -> None:
        """Train from ``start`` or the first model, and ``evaluate`` each round. Nodes have the mod if there is a ``config``."""
        app = ClientApp(mods=[] if config is None else [configured_mod])
        app.train()(self._train)
        app.evaluate()(self._evaluate)
        with _LateSites(app, len(self.sites), run_config=config) as grid:
            self.partition_of = grid.partition_of

            def after_round(round_: int, arrays: ArrayRecord) -> MetricRecord | None:
                grid.absent = {number for number, first in self.joins.items() if round_ + 1 < first}
                self.network.load_state_dict(arrays.to_torch_state_dict())
                return evaluate(round_)

            strategy.start(grid, start or self.initial, rounds, evaluate_fn=after_round)

    def _receive(self, message: Message, context: Context) -> tuple[int, Fault, Tensor, Tensor]:
        """Load a message's model; return the site's number, and its fault, inputs and labels in that round."""
        number = int(context.node_config["partition-id"])
        round_ = _round_of(message)
        torch.manual_seed(self.round_seed(round_) + number)
        self.network.load_state_dict(message.content.array_records["arrays"].to_torch_state_dict())
        fault = self.faults.get(number, SOUND) if round_ >= self.onset else SOUND
        site = self.sites[number]
        return number, fault, fault.inputs(site.inputs), fault.labels(site.labels, self._classes, self.seed)

    def _train(self, message: Message, context: Context) -> Message:
        number, fault, inputs, labels = self._receive(message, context)
        if not fault.loads_model:
            self.network.load_state_dict(self.initial.to_torch_state_dict())
        before = [parameter.detach().clone() for parameter in self.network.parameters()]
        self.trainings[number].fit(self.network, inputs, labels, fault.rate)
        for (name, parameter), old in zip(self.network.named_parameters(), before, strict=True):
            parameter.data = fault.weights(old, parameter.data)
            if fault.doubles_first and _round_of(message) == self.onset:
                parameter.data += parameter.data - old
            if fault.is_steady:
                length = (parameter.data - old).norm()
                first_length = self._first_lengths.setdefault((number, name), length)
                parameter.data = old.lerp(parameter.data, (first_length / length).nan_to_num(posinf=0))
        metrics = MetricRecord({"num-examples": len(labels)})
        return Message(RecordDict({"arrays": self.arrays(), "metrics": metrics}), reply_to=message)

    def _evaluate(self, message: Message, context: Context) -> Message:
        *_, inputs, labels = self._receive(message, context)
        metrics = measured(self.network, inputs[: self.evaluated_examples], labels[: self.evaluated_examples])
        return Message(RecordDict({"metrics": MetricRecord(metrics | {"num-examples": len(labels)})}), reply_to=message)


class _LateSites(InProcessGrid):
    absent: frozenset[int] | set[int] = frozenset()

    def get_node_ids(self) -> list[int]:
        return [node for node in super().get_node_ids() if self.partition_of[node] not in self.absent]


def _round_of(message: Message) -> int:
    return int(str(message.content["config"]["server-round"]))
