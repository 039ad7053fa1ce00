"""The paths from a reply to the model: apps' strategies of both APIs behind `configured_strategy`."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import numpy as np
from flwr import serverapp
from flwr.app import MetricRecord
from flwr.clientapp.mod import adaptiveclipping_mod, fixedclipping_mod
from flwr.common import ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import strategy as old
from flwr.serverapp import strategy as new
from flwr.serverapp.strategy.strategy_utils import aggregate_arrayrecords

from tests.support.federation import record, values

NODES, ATTACKERS = 10, 2
"""The default trim, a fifth, covers exactly these."""

CLIP = 0.1
"""The clipping norm C. About half of the honest updates are longer."""

_EQUAL = 1.0
"""Two of at least eight kept updates, of up to 1.5 R, move a mean by 2/8 (1.5 + 1) R. The rest is for dropped honest ones."""

_CHOSEN = 2.5
"""Whatever their weights, two means of updates of up to 1.5 R and R are at most so far apart."""


@dataclass(frozen=True)
class Path:
    """A strategy, its settings, and what its honest nodes do.

    Attributes
    ----------
    bound : float or None
        How far attackers may move the model from that of the honest replies alone, in units of the longest honest update R.
        None under differential privacy, where one client may move it by C / m from where its zero update leaves it.
    mods : tuple
        Those that follow the compression.
    control : bool
        Whether every node sends a control variate in a further ArrayRecord.
    shape : tuple of int
        Of the model's largest array. The default compressor rounds and folds only large ones.
    counter : bool
        Whether the model may hold an integer. Flower's QFedAvg takes none, and nor does its clipping.
    """

    strategy: Callable[[], Any]
    bound: float | None = _EQUAL
    settings: Mapping[str, Any] = field(default_factory=dict)
    mods: tuple[Any, ...] = ()
    control: bool = False
    shape: tuple[int, int] = (8, 4)
    counter: bool = True


class Empty(new.FedAvg):
    pass


class EmptyAdam(new.FedAdam):
    pass


class FlowersMean(new.FedAvg):
    """Calls Flower's helper, which adds up all ArrayRecords of a reply."""

    def aggregate_train(self, server_round, replies):
        contents = [reply.content for reply in replies if reply.has_content()]
        return aggregate_arrayrecords(contents, self.weighted_by_key), MetricRecord()


class Weighted(new.FedAvg):
    """Weights by a metric and by a number in a ConfigRecord, and leaves the mean to Flower."""

    def aggregate_train(self, server_round, replies):
        replies = [reply for reply in replies if reply.has_content()]
        for content in (reply.content for reply in replies):
            content["metrics"]["num-examples"] = content["metrics"]["train_loss"] + content["config"]["trust"]
        return super().aggregate_train(server_round, replies)


class Nova(new.FedAvg):
    """Divides each update by its number of local steps, as FedNova does."""

    def configure_train(self, server_round, arrays, config, grid):
        self.model = values(arrays)
        return super().configure_train(server_round, arrays, config, grid)

    def aggregate_train(self, server_round, replies):
        contents = [reply.content for reply in replies if reply.has_content()]
        sent = [(values(content["arrays"]), content["metrics"]["steps"]) for content in contents]
        typical = float(np.median([steps for _, steps in sent]))
        moves = {name: np.mean([(model[name] - w) / steps for model, steps in sent], axis=0) for name, w in self.model.items()}
        return record({name: w + typical * moves[name] for name, w in self.model.items()}), MetricRecord()


class Scaffold(new.FedAvg):
    """Averages control variates as SCAFFOLD does. It adds them to the model at once, so that one round shows their effect."""

    def aggregate_train(self, server_round, replies):
        replies = [reply for reply in replies if reply.has_content()]
        controls = [reply.content["control"].to_numpy_ndarrays() for reply in replies]
        arrays, metrics = super().aggregate_train(server_round, replies)
        model = values(arrays)
        for name, column in zip(("w", "shift"), zip(*controls, strict=True), strict=True):
            model[name] = model[name] + sum(column) / len(column)
        return record(model), metrics


class OldWeighted(old.FedAvg):
    """Reads the arrays, and weights them by the example count and a metric."""

    def aggregate_fit(self, server_round, results, failures):
        weights = [result.num_examples * result.metrics["train_loss"] for _, result in results]
        columns = zip(*(parameters_to_ndarrays(result.parameters) for _, result in results), strict=True)
        return ndarrays_to_parameters([np.average(column, axis=0, weights=weights) for column in columns]), {}


def _accounted(wrapper: Any) -> Any:
    """Flower accounts only for positive noise. This much is below the precision of the model."""
    neighbours, sampling = serverapp.NeighboringRelation.ADD_OR_REMOVE_ONE, serverapp.SamplingMethod.NO_AMPLIFICATION
    accountant = SimpleNamespace(
        config=serverapp.PrivacyConfig(1e-5, NODES, neighbours, sampling),
        compose=lambda event: None,
        get_privacy_spent=lambda: SimpleNamespace(epsilon=1.0, delta=1e-5, num_releases=1),
    )
    return wrapper(new.FedAvg(), 1e-12, CLIP, NODES, accountant=accountant)


_SERVER, _CLIENT = new.DifferentialPrivacyServerSideFixedClipping, new.DifferentialPrivacyClientSideFixedClipping
_ADAPTIVE = {"noise_multiplier": 0.0, "num_sampled_clients": NODES, "initial_clipping_norm": CLIP, "clipped_count_stddev": 0.0}
_ADAM = {"eta": 0.5, "tau": 0.05}  # a step about as long as the mean update
_UPDATE, _QSGD = {"reply": "update"}, {"compressor.name": "qsgd"}

PATHS: dict[str, Path] = {
    "FedAvg": Path(new.FedAvg),
    "FedAvg, large model": Path(new.FedAvg, shape=(128, 130)),
    "FedAvg, half a bit": Path(new.FedAvg, settings={"compressor.bits": 0.5}, shape=(128, 512)),
    "FedAvg, control variates": Path(new.FedAvg, control=True),
    "FedAvg, qsgd": Path(new.FedAvg, settings=_QSGD),
    "FedAvg, updates": Path(new.FedAvg, settings=_UPDATE),
    "FedAdam": Path(lambda: new.FedAdam(**_ADAM)),
    "FedMedian": Path(new.FedMedian),
    "FedMedian, updates": Path(new.FedMedian, settings=_UPDATE),
    "Krum": Path(lambda: new.Krum(num_malicious_nodes=ATTACKERS), _CHOSEN),
    "QFedAvg": Path(lambda: new.QFedAvg(0.1), _CHOSEN, counter=False),
    "empty FedAvg subclass": Path(Empty),
    "empty FedAvg subclass, updates": Path(Empty, settings=_UPDATE),
    "empty FedAdam subclass": Path(lambda: EmptyAdam(**_ADAM)),
    "aggregate_arrayrecords": Path(FlowersMean),
    "aggregate_arrayrecords, large model": Path(FlowersMean, shape=(128, 130)),
    "aggregate_arrayrecords, top-k": Path(FlowersMean, settings={"compressor.name": "top-k", "compressor.ratio": 0.5}),
    "weights from metrics": Path(Weighted, _CHOSEN),
    "FedNova": Path(Nova, _CHOSEN),
    "SCAFFOLD": Path(Scaffold, _CHOSEN, control=True),
    "server-side fixed clipping": Path(lambda: _SERVER(new.FedAvg(), 0.0, CLIP, NODES), None),
    "server-side adaptive clipping": Path(
        lambda: new.DifferentialPrivacyServerSideAdaptiveClipping(new.FedAvg(), **_ADAPTIVE), None
    ),
    "client-side fixed clipping": Path(lambda: _CLIENT(new.FedAvg(), 0.0, CLIP, NODES), None, mods=(fixedclipping_mod,)),
    "client-side fixed clipping, qsgd": Path(
        lambda: _CLIENT(new.FedAvg(), 0.0, CLIP, NODES), None, _QSGD, mods=(fixedclipping_mod,)
    ),
    "client-side adaptive clipping": Path(
        lambda: new.DifferentialPrivacyClientSideAdaptiveClipping(new.FedAvg(), **_ADAPTIVE), None, mods=(adaptiveclipping_mod,)
    ),
    "old FedAvg": Path(old.FedAvg),
    "old subclass": Path(OldWeighted, _CHOSEN),
    "old server-side fixed clipping": Path(
        lambda: old.DifferentialPrivacyServerSideFixedClipping(old.FedAvg(), 0.0, CLIP, NODES), None
    ),
}
if "accountant" in inspect.signature(_SERVER).parameters:
    PATHS["server-side clipping, accountant"] = Path(lambda: _accounted(_SERVER), None)
    PATHS["client-side clipping, accountant"] = Path(lambda: _accounted(_CLIENT), None, mods=(fixedclipping_mod,))
