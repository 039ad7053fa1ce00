"""The nodes of an app behind a scenario's mods: their traffic, time and metrics."""

from __future__ import annotations

import functools
import math
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NoReturn

from flwr.app import Context, Message, RecordDict
from flwr.clientapp import ClientApp
from flwr.clientapp.typing import ClientAppCallable, Mod

from flwr_robustcomp._internal import metric_names
from flwr_robustcomp.defence.measurements import listed
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.observers.records.record import RoundRecord
from flwr_robustcomp.observers.records.sites import Evaluation
from flwr_robustcomp.randomness import seed_globals
from flwr_robustcomp.strategies.streaming.downloads import kind_of
from flwr_robustcomp.wire.downlink.records import array_bytes, objects_of


@dataclass
class Call:
    """Measurements of one message to a node and its reply.

    ``down`` and ``up`` are the array bytes in the message and in the reply, and ``state`` those in the node's state. Flower
    needs ``objects`` network requests to transfer message and reply. Times are in seconds; ``cpu`` includes app and mods.
    """

    kind: str
    partition: int
    down: int
    objects: int
    up: int = 0
    state: int = 0
    app_cpu: float = 0.0
    mod_cpu: float = 0.0
    cpu: float = 0.0
    wall: float = 0.0
    error: BaseException | None = None


class MissingNodeConfig(KeyError):
    """The app read a key that its node config lacks."""


class _NodeConfig(dict[str, Any]):
    def __missing__(self, key: str) -> NoReturn:
        raise MissingNodeConfig(key)


class MeteredApp(ClientApp):
    """A ClientApp that runs ``app`` inside ``mods`` (the first outermost), and records each message's bytes and time."""

    def __init__(
        self, app: ClientAppCallable, mods: Sequence[Mod], seed: int, config_of: Callable[[int], dict[str, Any]]
    ) -> None:
        super().__init__()
        self.calls: list[Call] = []
        self.round = 0
        self._app, self._seed, self._config_of = app, seed, config_of
        self._chain: ClientAppCallable = self._innermost
        for mod in reversed(mods):
            self._chain = functools.partial(_through, mod, self._chain)

    def __call__(self, message: Message, context: Context) -> Message:
        """Handle a message. Seed the global random generators first, so that every strategy sees the same minibatches."""
        began, clock = time.process_time(), time.monotonic()
        partition = int(context.node_config["partition-id"])
        call = Call(kind_of(message.metadata), partition, array_bytes(message.content), objects_of(message.content))
        self.calls.append(call)
        seed_globals(self._seed, call.kind, round_=self.round, partition=call.partition)
        entered = time.process_time()
        try:
            reply = self._chain(message, context)
            call.mod_cpu = time.process_time() - entered - call.app_cpu
            if reply.has_error():
                call.error = RuntimeError(reply.error.reason)
            else:
                call.up, call.state = array_bytes(reply.content), array_bytes(context.state)
                call.objects += objects_of(reply.content)
            return reply
        except (Exception, SystemExit) as error:
            call.error = error
            raise
        finally:
            call.cpu, call.wall = time.process_time() - began, time.monotonic() - clock

    def _innermost(self, message: Message, context: Context) -> Message:
        began = time.process_time()
        reply = self.unmetered(message, context)
        self.calls[-1].app_cpu += time.process_time() - began
        return reply

    def unmetered(self, message: Message, context: Context) -> Message:
        """Call the app with its own node config, without the mods."""
        simulated = context.node_config
        context.node_config = _NodeConfig({**simulated, **self._config_of(int(simulated["partition-id"]))})
        try:
            return self._app(message, context)
        finally:
            context.node_config = simulated


def _through(mod: Mod, call_next: ClientAppCallable, message: Message, context: Context) -> Message:
    return mod(message, context, call_next)


def by_kind(calls: Sequence[Call]) -> dict[str, list[Call]]:
    """Group the measurements of a round's messages by message type, such as "train" and "evaluate"."""
    return {kind: [call for call in calls if call.kind == kind] for kind in dict.fromkeys(call.kind for call in calls)}


def usage(calls: Sequence[Call], server_cpu: float) -> RoundRecord:
    """Return a round's traffic and CPU time as fields of its record, from the measurements of its messages (``calls``).

    ``bytes`` (up) and ``bytes_sent`` (down) are totals over all nodes. Nodes work in parallel, so link traffic, state size and
    ClientApp time are maxima over the nodes; the client mods' time is a mean. Each is summed over training and evaluation.
    """
    phases = by_kind(calls).values()
    return {
        "asked": len({call.partition for call in calls if call.kind == "train"}),
        "bytes": sum(call.up for call in calls),
        "bytes_sent": sum(call.down for call in calls),
        "exchanges": len(phases),
        "link_bytes": sum(max(call.down + call.up for call in phase) for phase in phases),
        "link_objects": sum(max(call.objects for call in phase) for phase in phases),
        "state_bytes": sum(max(call.state for call in phase) for phase in phases),
        "seconds": {
            "app": sum(max(call.app_cpu for call in phase) for phase in phases),
            "node": max(0.0, sum(call.mod_cpu / len(phase) for phase in phases for call in phase)),
            "server": max(0.0, server_cpu),
        },
    }


_OLD_API_METRICS = "evaluateres.metrics"
"""The ConfigRecord in which Flower's old API sends the metrics of an evaluation, other than its loss."""


def choose_metric(reported: Mapping[str, float | None], wanted: str = "") -> dict[str, str]:
    """Choose an app's main metric. Return its key (``metric``), display name (``label``) and direction (``better``).

    Parameters
    ----------
    reported : mapping
        A value of each metric, keyed by source: ``server.NAME`` (central evaluation), ``nodes.NAME`` (federated evaluation) or
        ``train.NAME`` (training). The sources are preferred in this order.
    wanted : str
        The user's choice, if any: a name, with or without its source, optionally followed by ``:min`` or ``:max``.

    Examples
    --------
    >>> choose_metric({"nodes.eval_loss": 1.2, "nodes.eval_acc": 0.4})
    {'metric': 'nodes.eval_acc', 'label': 'accuracy', 'better': 'higher'}
    """
    direction = {":min": "lower", ":max": "higher"}.get(wanted[-4:])
    name = wanted[:-4] if direction else wanted
    named = [key for key in reported if name in ("", key, key.partition(".")[2])]
    ranks = {key: (key.startswith("train."), metric_names.kind_of(key), not key.startswith("server.")) for key in named}
    best = [key for key, rank in ranks.items() if rank == min(ranks.values())]
    if len(best) != 1:
        got = repr(name) if name else "none, and the choice is ambiguous: give --metric"
        raise ConfigurationError(f"metric must be one of {listed(best or list(reported))}, got {got}")
    key, kind = best[0], metric_names.kind_of(best[0])
    better = direction or metric_names.better_of(key)
    if better is None:
        raise ConfigurationError(f"metric must say which way is better, as {key}:max or {key}:min, got {wanted or key!r}")
    # Reports show a metric that is labelled "accuracy" in percent.
    is_share = kind == 0 and better == "higher" and 0 <= (reported[key] or 0) <= 1
    return {"metric": key, "label": "accuracy" if is_share else key, "better": better}


def mean_metrics(replies: Sequence[Mapping[str, Any]], weight_key: str, wanted: str = "") -> dict[str, float]:
    """Average the replies' training metrics, weighted by ``weight_key``.

    The result holds the metrics whose names show which way is better, and the ``wanted`` one of `choose_metric`.
    """
    main = wanted.removesuffix(":max").removesuffix(":min").removeprefix("train.")
    names = {name for metrics in replies for name in metrics if name == main or metric_names.better_of(name)}
    means = {}
    for name in sorted(names):
        pairs = [
            (metrics.get(weight_key, 1), metrics[name]) for metrics in replies if isinstance(metrics.get(name), int | float)
        ]
        if total := sum(weight for weight, _ in pairs):
            means[name] = sum(weight * value for weight, value in pairs) / total
    return means


def node_evaluation(content: RecordDict, weight_key: str, main: str) -> Evaluation:
    """Read a node's reply to an evaluation, in either of Flower's APIs. A reply without a number of examples has one.

    The result holds the metrics whose names show which way is better, and the one named ``main``.
    """
    reported: dict[str, float] = {}
    records: list[Mapping[str, Any]] = [content.config_records.get(_OLD_API_METRICS, {}), *content.metric_records.values()]
    for record in records:
        reported |= {name: value for name, value in metric_names.numbers_in(record).items() if math.isfinite(value)}
    names = [name for name in reported if (name == main or metric_names.better_of(name)) and not name.startswith("robustcomp")]
    return Evaluation(reported.get(weight_key, 1.0), {name: reported[name] for name in names})
