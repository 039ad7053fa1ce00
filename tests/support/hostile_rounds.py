"""One round on a `Path`, with replies of the real client mod that attackers change, and what must hold after it."""

from __future__ import annotations

import copy
import functools
import math
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.common import Code, FitRes, Parameters, Status, ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import SimpleClientManager

from flwr_robustcomp import configured_mod, configured_strategy, wire
from flwr_robustcomp.compressors.packing.packing import decompress_spans
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.strategies.old_api.replies import model_of
from flwr_robustcomp.wire import old_api_records
from flwr_robustcomp.wire.flower import OldApiStrategy
from tests.support.federation import record, values
from tests.support.hostile_channels import CHANNELS, Knowledge
from tests.support.hostile_paths import ATTACKERS, CLIP, NODES, PATHS

Model = dict[str, np.ndarray]
Spoil = Callable[[Message, Knowledge], Sequence[Message]]
"""Returns what the server gets in place of an attacker's honest reply, which it may change."""

_COUNTER = "bn.num_batches_tracked"
_STATISTICS = ("bn.running_mean", "bn.running_var", _COUNTER, "mean", "var")
_ROUNDING = 1e-3
"""Relative to a bound. Weights near 1 are rounded to 1e-7, which is 1e-5 of the smallest bound."""


def _model(shape: tuple[int, int], *, counter: bool) -> Model:
    """Return a model with tied, frozen and non-negative arrays, PyTorch's buffers, and statistics that travel exactly."""
    rng = np.random.default_rng(0)
    embedding, frozen = rng.standard_normal((2, 6, 4))
    model = {
        "embedding": embedding,
        "frozen": frozen,
        "twin": frozen,
        "counts": np.full((2, 4), 1e-4),
        "w": rng.standard_normal(shape),
        "bn.running_mean": -np.ones(4),
        "bn.running_var": np.full(4, 1e-4),
        **({_COUNTER: np.asarray(7)} if counter else {}),
        "head": embedding,
        "scale": np.ones(4),
        "shift": -np.ones(4),
        "mean": -np.ones(4),
        "var": np.full(4, 1e-4),
    }
    return {name: array if name == _COUNTER else array.astype(np.float32) for name, array in model.items()}


def _trained(model: Model, node: int) -> Model:
    """Move by about `CLIP` in a common direction. Attackers are the most typical nodes, so that no filter drops them."""
    common, own = np.random.default_rng(1), np.random.default_rng([2, node])
    moved = {}
    for name, array in model.items():
        step = common.standard_normal(array.shape) + (0.1 if node < ATTACKERS else 0.3) * own.standard_normal(array.shape)
        step *= 0.029 / math.sqrt(array.size)
        moved[name] = (array + (abs(step) if array.min() > 0 else step)).astype(array.dtype)
    counter = {_COUNTER: model[_COUNTER] + 1 + node % 3} if _COUNTER in model else {}
    return moved | counter | {"frozen": model["frozen"], "head": moved["embedding"]}


def _fit_result(content: RecordDict) -> FitRes:
    """Return a reply as the old API has it: one list of tensors, and one dict of scalars."""
    arrays = [array for arrays in content.array_records.values() for array in arrays.values()]
    metrics: dict[str, Any] = {old_api_records.STYPES_METRIC: old_api_records.stypes_to_text([array.stype for array in arrays])}
    for key, entries in content.items():
        prefix = {wire.exact.RECORD: old_api_records.EXACT_METRIC, wire.NORM_RECORD: old_api_records.NORM_METRIC}.get(key, "")
        if not isinstance(entries, ArrayRecord) and key != wire.release.RECORD:
            metrics |= {prefix + name: x if isinstance(x, int | float | bytes) else str(x)[:99] for name, x in entries.items()}
    size = metrics.pop("num-examples", 0)
    size = size if isinstance(size, int) and -(2**63) <= size < 2**63 else 0  # the field is an int64
    return FitRes(Status(Code.OK, ""), Parameters([a.data for a in arrays], arrays[0].stype if arrays else ""), size, metrics)


def _distance(first: Model, second: Model, names: Sequence[str]) -> float:
    return math.hypot(*(float(np.linalg.norm(first[name].astype(float) - second[name])) for name in names))


class Trial:
    """The honest replies on a path, and first rounds of new strategies against them.

    Attributes
    ----------
    attackers : int
        How many nodes attack; they are the first ones. Under differential privacy it is one.
    wanted : dict of str to ndarray
        The model if they are silent; under differential privacy, if the attacker's update is zero.
    """

    def __init__(self, name: str) -> None:
        self.path = path = PATHS[name]
        self.is_old, self.private = isinstance(path.strategy(), OldApiStrategy), path.bound is None
        self.attackers = 1 if self.private else ATTACKERS
        self.model = _model(path.shape, counter=path.counter and not self.private)
        self._config = {f"robustcomp.{key}": value for key, value in path.settings.items()}
        self._grid = InProcessGrid(ClientApp(), NODES)
        strategy, requests, _ = self._ask()
        expected = strategy.receiver.expected
        self._names = dict(zip(self.model, expected.model, strict=True))
        self._local = [_trained(self.model, node) for node in range(NODES)]
        self.honest = [self._content(request, node, self._local[node], path.mods) for node, request in enumerate(requests)]
        payloads = [
            [reader.read(content["arrays"][key]) for key, reader in expected.readers.items()] for content in self.honest
        ]
        updates = [decompress_spans(sent, expected.spans, expected.layout.working_dtype) for sent in payloads]
        self._known = [Knowledge(expected, self._names, update) for update in updates]
        self._longest = max(float(update.norm()) for update in updates[self.attackers :])
        zero = self._content(requests[0], 0, self.model, ())  # Flower's mods divide by the update's norm
        zero["metrics"]["norm_bit"] = 0
        self.wanted, self._fault = self._round([lambda reply, _: [_with(reply, zero)] if self.private else []] * self.attackers)

    def attack(self, kind: str) -> str | None:
        """Play a round in which every attacker sends a kind of `CHANNELS`."""

        def spoil(reply: Message, known: Knowledge) -> list[Message]:
            CHANNELS[kind](reply.content, known)
            return [reply]

        return self.play([spoil] * self.attackers)

    def play(self, spoils: Sequence[Spoil]) -> str | None:
        """Play a round, with one function for each attacker; return what went wrong, None if nothing did."""
        got, fault = self._round(spoils)
        return fault or self._fault or self._judge(got)

    def _round(self, spoils: Sequence[Spoil]) -> tuple[Any, str | None]:
        strategy, requests, aggregate = self._ask()
        replies = [Message(copy.deepcopy(content), reply_to=to) for content, to in zip(self.honest, requests, strict=True)]
        spoilt = [sent for spoil, *mine in zip(spoils, replies, self._known, strict=False) for sent in spoil(*mine)]
        try:
            arrays = aggregate([*spoilt, *replies[self.attackers :]])
        except Exception as error:  # noqa: BLE001 (what a strategy raises is what is measured)
            return None, f"raised {type(error).__name__}: {str(error)[:200]}"
        report = strategy.reports[-1]
        if arrays is None:
            return None, f"skipped: {report.skipped}"
        lost = {request.metadata.dst_node_id for request in requests[self.attackers :]} - {*report.kept, *report.trimmed}
        return dict(zip(self.model, arrays, strict=False)), f"lost: {len(lost)} honest replies" if lost else None

    def _judge(self, got: Model) -> str | None:
        start, wanted = self.model, self.wanted
        if [(a.shape, a.dtype) for a in got.values()] != [(a.shape, a.dtype) for a in start.values()]:
            return "changed: the model's shapes or dtypes"
        if self.private:
            limits = {"the model": (list(start), CLIP / NODES)}
        else:
            weights = [name for name in start if name not in (*_STATISTICS, "head")]
            limits = {"the weights": (weights, self.path.bound * self._longest)}
            for name in filter(start.__contains__, _STATISTICS[:3] if self._sends_updates else _STATISTICS):
                longest = max(_distance(local, start, [name]) for local in self._local[self.attackers :])
                limits[name] = ([name], self.path.bound * longest)
        for what, (names, limit) in limits.items():
            if not (distance := _distance(got, wanted, names)) <= limit * (1 + _ROUNDING):
                return f"far: {what} moved by {distance / limit:.3g} times the bound"
        rules: dict[str, Callable[[Model], Any]] = {"the tie": lambda model: np.array_equal(model["head"], model["embedding"])}
        if not self.private:  # there the one promise is C / m
            rules |= {
                "the frozen array": lambda model: np.array_equal(model["frozen"], start["frozen"]),
                "the untied array": lambda model: not np.array_equal(model["twin"], model["frozen"]),
                "a variance's sign": lambda model: model["bn.running_var"].min() >= 0 and model["var"].min() >= 0,
                "progress": lambda model: _distance(model, start, weights) >= self._longest / 10,
            }
        if not self.private and "compressor.name" not in self.path.settings:  # the default sends such arrays exactly
            rules["the counts' sign"] = lambda model: model["counts"].min() >= 0
        if self._sends_updates or self.path.mods:  # updates do not show a tie, and a node that clips reports none
            del rules["the tie"]
        return next((f"changed: {what}" for what, holds in rules.items() if not holds(got)), None)

    @property
    def _sends_updates(self) -> bool:
        return self.path.settings.get("reply") == "update"

    def _ask(self) -> tuple[Any, list[Message], Callable[[list[Message]], list[np.ndarray] | None]]:
        """Return a new strategy, its requests, and the function from replies to the next model."""
        strategy = configured_strategy(self.path.strategy(), self._config)
        if not self.is_old:
            requests = strategy.configure_train(1, record(self.model), ConfigRecord(), self._grid)

            def aggregate_train(replies: list[Message]) -> list[np.ndarray] | None:
                arrays, _ = strategy.aggregate_train(1, replies)
                return arrays and [values(arrays)[name] for name in self.model]

            return strategy, sorted(requests, key=lambda request: request.metadata.dst_node_id), aggregate_train
        manager = SimpleClientManager()
        proxies = {node: SimpleNamespace(cid=str(node), node_id=node) for node in sorted(self._grid.get_node_ids())}
        for proxy in proxies.values():
            manager.register(proxy)
        _, ins = strategy.configure_fit(1, ndarrays_to_parameters(list(self.model.values())), manager)[0]
        content = RecordDict({"arrays": model_of(ins.parameters), "config": ConfigRecord({**ins.config, "server-round": 1})})

        def aggregate_fit(replies: list[Message]) -> list[np.ndarray] | None:
            results = [(proxies[reply.metadata.src_node_id], _fit_result(reply.content)) for reply in replies]
            parameters, _ = strategy.aggregate_fit(1, results, [])
            return parameters and parameters_to_ndarrays(parameters)

        return strategy, [Message(content, dst_node_id=node, message_type="train") for node in proxies], aggregate_fit

    def _content(self, request: Message, node: int, local: Model, mods: Sequence[Any]) -> RecordDict:
        """Return what the mods of a node make of its trained model."""
        if self._sends_updates:
            local = {name: x if name.startswith("bn.") else self.model[name] - x for name, x in local.items()}
        content = RecordDict(
            {
                "arrays": record({self._names[name]: array for name, array in local.items()}),
                "metrics": MetricRecord({"num-examples": 8, "train_loss": 1 + node / 20, "steps": 5}),
                "config": ConfigRecord({"trust": 1 - node / 20}),
            }
        )
        if self.path.control:
            content["control"] = record({name: np.full_like(local[name], 1e-3 * (1 + node / 20)) for name in ("w", "shift")})
        app = ClientApp(mods=[configured_mod, *mods])
        app.train()(lambda message, _: Message(content, reply_to=message))
        context = Context(1, request.metadata.dst_node_id, {"partition-id": node}, RecordDict(), self._config)
        return app(copy.deepcopy(request), context).content


def _with(reply: Message, content: RecordDict) -> Message:
    reply.content = content
    return reply


trial_of = functools.cache(Trial)
