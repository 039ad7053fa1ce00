"""Adapters for clients of Flower's old API, ``NumPyClient`` under ``ClientApp(client_fn)``.

With an old-API server, `through_old_api` converts the request and the reply to the new API for a mod, and converts the result
back. With a new-API server, the mod `old_client` translates between server and client.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp.typing import ClientAppCallable

from flwr_robustcomp import wire
from flwr_robustcomp.clients.node import check_sender, only_arrays
from flwr_robustcomp.compressors.coding.values import rounded
from flwr_robustcomp.errors import ConfigurationError, WireError
from flwr_robustcomp.wire import npy
from flwr_robustcomp.wire.flower import with_content
from flwr_robustcomp.wire.old_api_records import (
    EVALUATE_CONFIG,
    EVALUATE_MODEL,
    EXACT_METRIC,
    FIT_CONFIG,
    FIT_METRICS,
    FIT_MODEL,
    FIT_REPLY,
    NORM_METRIC,
    STYPES_METRIC,
    WEIGHT_KEY,
    named,
    numbers_of,
    stypes_to_text,
)

_SCALARS = bool | bytes | float | int | str
"""The value types that the old API allows in configs and metrics."""

_ROUND = "server-round"


def is_old(message: Message) -> bool:
    """Whether a message is a training request of Flower's old API."""
    return FIT_MODEL in message.content


def through_old_api(
    mod: Callable[[Message, Context, ClientAppCallable], Message],
    message: Message,
    context: Context,
    call_next: ClientAppCallable,
) -> Message:
    """Run a new-API mod on a training request of the old API, and return an old-API reply.

    The mod sees ``arrays`` and ``config`` in the request, and ``arrays`` and ``metrics`` in the reply. ``call_next`` gets the
    original request, minus the config keys that the mod hides. The mod's metrics, its reported norms and each Array's ``stype``
    (`STYPES_METRIC`) are added to ``fitres.metrics``. An error reply, or a ``FitRes`` whose status is not OK, passes unchanged.

    Raises `ConfigurationError` if the request has no round number, or the reply has a different number of arrays.
    """
    received = named(_arrays(message.content, FIT_MODEL).values())
    config = _values(message.content, FIT_CONFIG)
    view = RecordDict({"arrays": received, "config": ConfigRecord({**config, _ROUND: _round_of(message, config)})})
    replies: list[Message] = []

    def train(passed_on: Message, inner_context: Context) -> Message:
        request = message
        if hidden := config.keys() - _values(passed_on.content, "config").keys():
            shown = ConfigRecord({key: value for key, value in config.items() if key not in hidden})
            request = with_content(message, RecordDict({**message.content, FIT_CONFIG: shown}))
        reply = call_next(request, inner_context)
        if reply.has_error() or _status(reply) != 0:
            raise _AsItIs(reply)
        replies.append(reply)
        metrics = MetricRecord({WEIGHT_KEY: _examples(reply)})
        norms = {name: x for name, x in _values(reply.content, FIT_METRICS).items() if name.startswith(NORM_METRIC)}
        content = RecordDict({"arrays": _like(_arrays(reply.content, FIT_REPLY), received), "metrics": metrics})
        if norms:  # reported by an inner mod; an attack listed before it rewrites them
            content[wire.NORM_RECORD] = ConfigRecord({name.removeprefix(NORM_METRIC): x for name, x in norms.items()})
        return with_content(reply, content)

    try:
        answer = mod(with_content(message, view), context, train)
    except _AsItIs as failure:
        return failure.reply
    if answer.has_error() or not replies:
        return answer
    old = replies[-1]
    content = old.content.copy()
    content[FIT_REPLY] = arrays = _arrays(answer.content, "arrays")
    added: dict[str, Any] = {
        name: x for record in answer.content.metric_records.values() for name, x in record.items() if name != WEIGHT_KEY
    }
    norms = _values(answer.content, wire.NORM_RECORD)
    added.update({NORM_METRIC + name: x for name, x in norms.items()})
    added.update({EXACT_METRIC + name: text for name, text in _values(answer.content, wire.exact.RECORD).items()})
    metrics = {name: x for name, x in _values(old.content, FIT_METRICS).items() if name != STYPES_METRIC}
    if stypes := stypes_to_text([array.stype for array in arrays.values()]):
        added[STYPES_METRIC] = stypes
    content[FIT_METRICS] = ConfigRecord({**metrics, **added})
    return with_content(old, content)


class _AsItIs(Exception):
    """An exception that carries an old-API client's failed reply out to `through_old_api`, so that the mod cannot alter it."""

    def __init__(self, reply: Message) -> None:
        super().__init__()
        self.reply = reply


def _round_of(message: Message, config: Mapping[str, Any]) -> int:
    """Return the server round, which seeds the compressors: from the config, else from Flower's group id."""
    if isinstance(number := config.get(_ROUND), int):
        return number
    group = message.metadata.group_id
    if not (group.isascii() and group.isdecimal()):
        raise ConfigurationError(
            f"the message of the old API does not tell its round (group id {group[:32]!r}): "
            f"let on_fit_config_fn put it under {_ROUND!r}"
        )
    return int(group)


def _arrays(content: RecordDict, key: str) -> ArrayRecord:
    record = content.get(key)
    if not isinstance(record, ArrayRecord):
        raise ConfigurationError(
            f"the reply holds no {key!r}: an app of the new API, with @app.train(), cannot work for a server of the old one"
        )
    return record


def _status(reply: Message) -> object:
    return _values(reply.content, "fitres.status").get("code", 0)


def _examples(reply: Message) -> Any:
    return _values(reply.content, "fitres.num_examples").get("num_examples", 0)


def _values(content: RecordDict, name: str) -> dict[str, Any]:
    """Return the named ConfigRecord or MetricRecord as a dict; empty if it is missing."""
    record = content.get(name)
    return dict(record) if isinstance(record, ConfigRecord | MetricRecord) else {}


def _like(arrays: ArrayRecord, model: ArrayRecord) -> ArrayRecord:
    """Give a dense reply's arrays the names and dtypes of the model; a compressed reply is returned unchanged."""
    if any(array.stype.startswith("robustcomp/") for array in arrays.values()):
        return arrays
    if len(arrays) != len(model):
        raise ConfigurationError(
            f"fit must return the {len(model)} arrays that it was given, got {len(arrays)}: "
            "the initial parameters must hold the shared layers only"
        )
    like = ArrayRecord()
    received = npy.shared_model(model)
    for (name, before), array in zip(received.stored.items(), arrays.values(), strict=True):
        if name in received.app_dtypes:  # `replied_values` casts it when it converts it
            like[name] = array
            continue
        try:
            after = npy.read_any(array)
        except WireError as error:
            raise ConfigurationError(f"array {name} of the reply cannot be read: {error}") from error
        like[name] = array if after.dtype == before.dtype else _cast(after, before, name)
    return like


def _cast(after: npy.Stored, before: npy.Stored, name: str) -> Array:
    """Cast the replied array ``after`` to the dtype of the received ``before``, which the server may have widened."""
    values = after.values
    lossless = not np.iscomplexobj(values) and np.array_equal(rounded(rounded(values, before.dtype), after.dtype), values)
    if not lossless and not np.can_cast(values.dtype, before.values.dtype, "same_kind"):
        raise ConfigurationError(f"array {name} of the reply must be of the model's dtype {before.dtype}, got {after.dtype}")
    return npy.write(npy.Stored.of(rounded(values, before.dtype), before.dtype))


# -- a new server, an old client ------------------------------------------------------------------------------------------


def old_client(message: Message, context: Context, call_next: ClientAppCallable) -> Message:
    """Let a client of Flower's old API work with a strategy of the new API, from this package or ``flwr.serverapp.strategy``.

    List this mod last, ``ClientApp(client_fn, mods=[configured_mod, old_client])``, so that the other mods see new-API
    messages. The request must have one ArrayRecord, the model. The client gets its arrays without names, and the first
    ConfigRecord as ``config``.

    Returns
    -------
    Message
        For training, the arrays under their original names, and the numeric metrics with ``num-examples``. For evaluation, the
        metrics and ``loss``. Old-API messages, queries and errors pass unchanged.

    Raises
    ------
    ConfigurationError
        If the client's status is not OK, or the reply does not fit the model. Flower reports it as an error of this node.
    """
    check_sender(message, context)
    kind = message.metadata.message_type
    if kind == "train" and FIT_MODEL not in message.content:
        return _fit(message, context, call_next)
    if kind == "evaluate" and EVALUATE_MODEL not in message.content:
        return _evaluate(message, context, call_next)
    return call_next(message, context)


def _fit(message: Message, context: Context, call_next: ClientAppCallable) -> Message:
    key, model = only_arrays(message.content, "the server's message")
    reply = call_next(_in_old_words(message, model, FIT_MODEL, FIT_CONFIG), context)
    if reply.has_error():
        return reply
    _check_status(reply, "fitres")
    metrics = numbers_of(_values(reply.content, FIT_METRICS))
    metrics[WEIGHT_KEY] = _examples(reply)
    return with_content(reply, RecordDict({key: _like(_arrays(reply.content, FIT_REPLY), model), "metrics": metrics}))


def _evaluate(message: Message, context: Context, call_next: ClientAppCallable) -> Message:
    _, model = only_arrays(message.content, "the server's message")
    reply = call_next(_in_old_words(message, model, EVALUATE_MODEL, EVALUATE_CONFIG), context)
    if reply.has_error():
        return reply
    _check_status(reply, "evaluateres")
    metrics = numbers_of(_values(reply.content, "evaluateres.metrics"))
    for record in reply.content.metric_records.values():  # the loss and the number of examples
        metrics.update({name.replace("_", "-"): value for name, value in record.items()})
    return with_content(reply, RecordDict({"metrics": metrics}))


def _in_old_words(message: Message, model: ArrayRecord, arrays: str, config: str) -> Message:
    merged = ConfigRecord(
        {
            name: value
            for record in list(message.content.config_records.values())[:1]
            for name, value in record.items()
            if isinstance(value, _SCALARS)
        }
    )
    return with_content(message, RecordDict({arrays: ArrayRecord(dict(model.items())), config: merged}))


def _check_status(reply: Message, record: str) -> None:
    status = _values(reply.content, f"{record}.status")
    if status.get("code", 0) != 0:
        raise ConfigurationError(f"the client replied with status {status.get('code')}: {status.get('message')}")


def explain(error: KeyError) -> None:
    """Raise a helpful `ConfigurationError` if this `KeyError` shows that an old-API client got a new-API message."""
    if error.args == (FIT_MODEL,):
        raise ConfigurationError(
            "this ClientApp has Flower's old API (client_fn) and the server's strategy the new one: "
            "list old_client last, ClientApp(client_fn, mods=[..., old_client])"
        ) from error
