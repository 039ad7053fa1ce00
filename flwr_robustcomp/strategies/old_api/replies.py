"""Adapters for the old API's results and client manager."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from flwr.app import Array, ArrayRecord, ConfigRecord, Error, Message, MetricRecord, RecordDict

from flwr_robustcomp import wire
from flwr_robustcomp.compressors.payload import dtype_name
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.strategies.replies.checks import RESERVED
from flwr_robustcomp.strategies.replies.validation import RoundRequest
from flwr_robustcomp.wire.downlink.records import UNPACKED
from flwr_robustcomp.wire.flower import (
    ClientManager,
    ClientProxy,
    Criterion,
    EvaluateRes,
    FitRes,
    Parameters,
    Scalar,
)
from flwr_robustcomp.wire.flower.callers import callers
from flwr_robustcomp.wire.npy import stored_bytes
from flwr_robustcomp.wire.old_api_records import (
    EXACT_METRIC,
    NORM_METRIC,
    SECAGG_REFUSED,
    STYPES_METRIC,
    WEIGHT_KEY,
    named,
    numbers_of,
    stypes_from_text,
)

Failure = tuple[ClientProxy, FitRes] | tuple[ClientProxy, EvaluateRes] | BaseException
"""An entry of the ``failures`` list in Flower's old API."""

OTHER_METRICS = "fitres.metrics"
"""Name of the ConfigRecord that holds a reply's non-numeric metrics."""

_RAISED = 2
"""Flower's error code for an exception in the ClientApp."""

_LOST = 5
"""Flower's error code for an unavailable node."""

_MOST_WORDS = 3  # different failures that are quoted


def refuse_secure_aggregation() -> None:
    """Raise `ConfigurationError` if one of Flower's workflows for secure aggregation is calling ``configure_fit``."""
    if any(
        "SecAgg" in cls.__name__ for _, owner in callers("flwr", {"__call__", "setup_stage"}) for cls in type(owner).__mro__
    ):
        raise ConfigurationError(SECAGG_REFUSED)


def node_of(proxy: ClientProxy) -> int:
    """Return the id of a client's node; `ConfigurationError` if it was not started by a SuperLink."""
    node = getattr(proxy, "node_id", None)
    if not isinstance(node, int):
        raise ConfigurationError(
            f"client {proxy.cid[:64]!r} has no node id: run the app with `flwr run`, flwr.server.start_server cannot compress"
        )
    return node


def model_of(parameters: Parameters) -> ArrayRecord:
    """Convert old-API Parameters to an ArrayRecord, without copying the bytes."""
    return named(Array("", (), parameters.tensor_type, tensor) for tensor in parameters.tensors)


def parameters_in(arrays: ArrayRecord) -> Parameters:
    """Convert a dense ArrayRecord to old-API Parameters, without copying the bytes."""
    return Parameters(list(stored_bytes(arrays).values()), "numpy.ndarray")


def scalars_of(metrics: MetricRecord | None) -> dict[str, Scalar]:
    """Return the metrics of a round that are single numbers; the old API has no lists."""
    return {name: value for name, value in (metrics or {}).items() if not isinstance(value, list)}


def request_to(node: int, server_round: int, kind: str, model: ArrayRecord | None = None) -> Message:
    """Build a placeholder for the message that Flower's old API sends to a node."""
    return Message(
        RecordDict({} if model is None else {"arrays": model}), dst_node_id=node, message_type=kind, group_id=str(server_round)
    )


def trained(
    requests: Mapping[int, Message],
    results: Sequence[tuple[ClientProxy, FitRes]],
    failures: Sequence[Failure],
    expected: RoundRequest,
) -> list[Message]:
    """Convert a round's old-API ``fit`` results to reply messages. A sampled node without a result gets an error reply.

    The old API keeps only the bytes and the first Array's ``stype``, so names, shapes and dtypes come from ``expected``.
    """
    replies = [
        Message(_fit_content(result, expected.of(node_of(proxy))), reply_to=_request(requests, node_of(proxy), "train"))
        for proxy, result in results
    ]
    return replies + _failed(requests, {node_of(proxy) for proxy, _ in results}, failures)


def evaluations(
    requests: Mapping[int, Message], results: Sequence[tuple[ClientProxy, EvaluateRes]], failures: Sequence[Failure]
) -> list[Message]:
    """Convert old-API ``evaluate`` results to reply messages, with the loss as a metric. Missing nodes get error replies."""
    replies = []
    for proxy, result in results:
        content = RecordDict(metrics_records({**result.metrics, "loss": result.loss}, result.num_examples))
        replies.append(Message(content, reply_to=_request(requests, node_of(proxy), "evaluate")))
    return replies + _failed(requests, {node_of(proxy) for proxy, _ in results}, failures)


def _request(requests: Mapping[int, Message], node: int, kind: str) -> Message:
    """Return the message that was sent to a node; for an unsampled node a dummy, so that its reply is later rejected."""
    return requests[node] if node in requests else request_to(node, 0, kind)


def _fit_content(result: FitRes, expected: RoundRequest) -> RecordDict:
    norms = {name.removeprefix(NORM_METRIC): x for name, x in result.metrics.items() if name.startswith(NORM_METRIC)}
    user_metrics = {
        name: x
        for name, x in result.metrics.items()
        if not name.startswith((NORM_METRIC, EXACT_METRIC)) and name != STYPES_METRIC
    }
    content = RecordDict({"arrays": _arrays(result, expected), **metrics_records(user_metrics, result.num_examples)})
    if norms:
        content[wire.NORM_RECORD] = ConfigRecord(norms)  # type: ignore[arg-type]
    if exact := {name.removeprefix(EXACT_METRIC): x for name, x in result.metrics.items() if name.startswith(EXACT_METRIC)}:
        content[wire.exact.RECORD] = ConfigRecord(exact)  # type: ignore[arg-type]
    return content


def metrics_records(metrics: Mapping[str, Any], examples: int) -> dict[str, Any]:
    """Convert a result's metrics to a MetricRecord, plus a ConfigRecord for any non-numeric ones."""
    numbers = numbers_of(metrics)
    others = {name: value for name, value in metrics.items() if name not in numbers}
    numbers[WEIGHT_KEY] = examples
    return {"metrics": numbers, **({OTHER_METRICS: ConfigRecord(others)} if others else {})}


def metrics_of(content: RecordDict, result: FitRes | EvaluateRes | None) -> dict[str, Any]:
    """Return a reply's metrics as the old-API client reported them in ``result``, without those that the mod added."""
    metrics: dict[str, Any] = {**content.get(OTHER_METRICS, {}), **content["metrics"]}
    for name in (WEIGHT_KEY, "loss") if isinstance(result, EvaluateRes) else (WEIGHT_KEY,):  # the result's own fields
        del metrics[name]
        metrics |= {name: result.metrics[name]} if result is not None and name in result.metrics else {}
    return {name: value for name, value in metrics.items() if not name.startswith(RESERVED)}


def _arrays(result: FitRes, expected: RoundRequest) -> ArrayRecord:
    """Convert an old-API result's unnamed tensors to an ArrayRecord, taking their names from ``expected``.

    The mod writes the compressed arrays first, then those that are never compressed, then any that it chose to send exactly,
    and last any masks of zeros.
    """
    spans, buffers = expected.spans, expected.layout.uncompressed
    tensors, first, record = result.parameters.tensors, result.parameters.tensor_type, ArrayRecord()
    masks = [wire.zeros.ARRAY] if EXACT_METRIC + wire.zeros.FIELD in result.metrics else []
    extra = len(tensors) - len(spans) - len(buffers) - len(masks)
    if not 0 <= extra <= (len(expected.layout.compressed) if f"{EXACT_METRIC}exact" in result.metrics else 0):
        for number, tensor in enumerate(tensors):
            record[str(number)] = Array("", (), first, tensor)
        return record
    stypes = stypes_from_text(result.metrics.get(STYPES_METRIC), first, len(tensors))
    for span, stype, tensor in zip(spans, stypes, tensors, strict=False):
        record[span.name or wire.MODEL_ARRAY] = Array(dtype_name(span.dtype), span.shape, stype, tensor)
    dense = [*(slot.name for slot in buffers), *map(wire.exact.array_name, range(extra)), *masks]
    for name, stype, tensor in zip(dense, stypes[len(spans) :], tensors[len(spans) :], strict=True):
        read_as = stype if stype == wire.unchanged.STYPE else wire.npy.NUMPY
        record[name] = Array("", (), read_as, tensor)  # the npy header has shape and dtype
    return record


def _failed(requests: Mapping[int, Message], heard: set[int], failures: Sequence[Failure]) -> list[Message]:
    """Return an error reply for each sampled node not in ``heard``. Exceptions name no node, so their texts are joined."""
    by_node = {node_of(failure[0]): failure[1] for failure in failures if isinstance(failure, tuple)}
    errors = [
        Message(Error(_RAISED, f"{result.status.message}{UNPACKED}"), reply_to=_request(requests, node, "train"))
        for node, result in by_node.items()
    ]
    raised = [failure for failure in failures if isinstance(failure, BaseException)]
    words = "; or: ".join(list(dict.fromkeys(_words(error) for error in raised))[:_MOST_WORDS])
    codes = {_code(error) for error in raised}
    error = Error(codes.pop() if len(codes) == 1 else _LOST, words or "no reply")
    missing = [request for node, request in requests.items() if node not in heard and node not in by_node]
    return errors + [Message(error, reply_to=request) for request in missing]


def _words(failure: BaseException) -> str:
    cause = failure.args[0] if failure.args else None
    return str(cause.reason) if isinstance(cause, Error) else str(failure)


def _code(failure: BaseException) -> int:
    """Return a failure's Flower error code. Flower's client proxy discards the code, which is then inferred from the text."""
    cause = failure.args[0] if failure.args else None
    raised = any(mark in str(failure) for mark in ("(reason: <class '", "(reason: the ClientApp raised "))  # or our Grids'
    return cause.code if isinstance(cause, Error) else _RAISED if raised else _LOST


_A_DAY = 86400  # seconds; what Flower's manager waits for by default

Available = Callable[[Iterable[int], int], Iterable[int]]
"""A function that takes the connected node ids and the number of nodes needed, and returns the ids that may be sampled."""


class AvailableClients(ClientManager):
    """A view of a ClientManager that offers only the clients that pass ``available``; everything else is forwarded."""

    def __init__(self, manager: ClientManager, available: Available) -> None:
        self._manager = manager
        self._available = available

    def __getattr__(self, name: str) -> Any:
        """Forward attribute lookups to the wrapped manager."""
        return getattr(self._manager, name)

    def get_node_ids(self) -> list[int]:
        """Return the ids of all nodes, like a Grid, so that new-API strategies can sample from this view."""
        return [node_of(proxy) for proxy in list(self._manager.all().values())]

    def num_available(self) -> int:
        """Return how many clients may be sampled."""
        return len(self.all())

    def register(self, client: ClientProxy) -> bool:
        """Register a client."""
        return self._manager.register(client)

    def unregister(self, client: ClientProxy) -> None:
        """Unregister a client."""
        self._manager.unregister(client)

    def all(self) -> dict[str, ClientProxy]:
        """Return the clients that may be sampled."""
        clients = dict(self._manager.all())
        allowed = set(self._available([node_of(proxy) for proxy in clients.values()], 0))
        return {cid: proxy for cid, proxy in clients.items() if node_of(proxy) in allowed}

    def wait_for(self, num_clients: int, timeout: int = _A_DAY) -> bool:
        """Wait until ``num_clients`` are connected, including quarantined ones."""
        return self._manager.wait_for(num_clients, timeout)

    def sample(
        self, num_clients: int, min_num_clients: int | None = None, criterion: Criterion | None = None
    ) -> list[ClientProxy]:
        """Sample from the available clients. If they are too few, quarantined clients are readmitted."""
        self._manager.wait_for(num_clients if min_num_clients is None else min_num_clients, _A_DAY)
        eligible = [
            node_of(proxy) for proxy in list(self._manager.all().values()) if criterion is None or criterion.select(proxy)
        ]
        among = _Among(frozenset(self._available(eligible, num_clients)))
        return self._manager.sample(num_clients, min_num_clients, among)


class _Among(Criterion):
    """A sampling criterion that admits only the clients with these node ids."""

    def __init__(self, nodes: frozenset[int]) -> None:
        self._nodes = nodes

    def select(self, client: ClientProxy) -> bool:
        """Whether a client may be sampled."""
        return node_of(client) in self._nodes
