"""Accessors for the message and the node that a mod runs on."""

from __future__ import annotations

import math
from collections.abc import Collection

from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict

from flwr_robustcomp.compressors.packing.packing import DELTA_METRIC
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.wire import choice
from flwr_robustcomp.wire.flower import SERVER_NODE_ID

LABEL_RECORD = "robustcomp.labels"
"""Name of the ConfigRecord through which a label attack passes its parameters to the training function."""


_MODEL = "arrays"
"""The key under which Flower's strategies send the model."""

CLIPPING_NORM = "clipping_norm"
"""The config key under which Flower's client-side clipping strategies send the clipping norm."""


def check_sender(message: Message, context: Context) -> None:
    """Raise `ConfigurationError` for a request of another node. Every mod does so before it calls the app or changes any state.

    From Flower 1.43 on, the SuperLink delivers such requests. A message that was built on this node, as by another mod, has the
    node's own id as its sender, or 0 before Flower 1.38.
    """
    sender = message.metadata.src_node_id
    if sender not in (SERVER_NODE_ID, context.node_id, 0):
        raise ConfigurationError(f"a request must come from the server, got one from node {sender}")


def is_training(message: Message) -> bool:
    """Whether a message is a training request; mods registered for the whole app also see evaluation requests."""
    return message.metadata.message_type.split(".")[0] == "train"


def array_records(content: RecordDict) -> dict[str, ArrayRecord]:
    """Return the ArrayRecords of a message by their keys."""
    return {key: record for key, record in content.items() if isinstance(record, ArrayRecord)}


def model_keys(received: Collection[str], replied: Collection[str], key: str | None) -> tuple[str, str]:
    """Return the key of the model's ArrayRecord in the request and in the reply, given the record keys of each.

    An explicit ``key`` must be in both. Without it, the choice is the only key on each side, else the only common key, else
    Flower's ``"arrays"`` if both have it. Every other case raises `ConfigurationError`.

    Examples
    --------
    >>> model_keys(["arrays"], ["weights"], None)
    ('arrays', 'weights')
    >>> model_keys(["arrays"], ["arrays", "control"], None)
    ('arrays', 'arrays')
    """
    common = set(received) & set(replied)
    if key is not None and key in common:
        return key, key
    if key is None:
        if len(received) == len(replied) == 1:
            return next(iter(received)), next(iter(replied))
        if len(common) == 1 or _MODEL in common:
            model_key = _MODEL if _MODEL in common else min(common)
            return model_key, model_key
    keys = f"the ArrayRecords {sorted(received)} in the server's message and {sorted(replied)} in the reply"
    if key is not None:
        raise ConfigurationError(f"key must be of an ArrayRecord in both, got {key!r}, and {keys}")
    if not common:  # so no key would do
        hint = f". {choice.REMEDY}" if len(received) > 1 else ""
        raise ConfigurationError(f"the reply must hold the model under the name that it came with, got {keys}{hint}")
    raise ConfigurationError(f'the model must be named, as by CompressionMod(key="..."), got {keys}')


def only_arrays(content: RecordDict, what: str) -> tuple[str, ArrayRecord]:
    """Return (key, record) of a message's only ArrayRecord, or raise `ConfigurationError`; ``what`` names the message."""
    if len(records := [*array_records(content).items()]) != 1:
        raise ConfigurationError(f"{what} must hold exactly one ArrayRecord, got {len(records)}")
    return records[0]


def round_of(message: Message) -> int:
    """Return the server round that the message belongs to, 0 if the server did not say."""
    for record in message.content.values():
        if isinstance(record, ConfigRecord) and isinstance(number := record.get("server-round"), int):
            return number
    return 0


def clipping_norm(message: Message) -> float | None:
    """Return the clipping norm of a request, None where there is none; `ConfigurationError` if it is no positive number."""
    for record in message.content.values():
        if isinstance(record, ConfigRecord) and CLIPPING_NORM in record:
            value = record[CLIPPING_NORM]
            if isinstance(value, bool) or not isinstance(value, int | float) or not 0 < value < math.inf:
                raise ConfigurationError(f"{CLIPPING_NORM} of the request must be a positive number, got {value!r}")
            return float(value)
    return None


def partition_of(context: Context) -> int:
    """Return the ``partition-id`` of the node's config, which is the same in every run; the node id if there is none."""
    return int(context.node_config.get("partition-id", context.node_id))


def seed_of(context: Context, default: int | None) -> int:
    """Return the seed for a mod: ``default`` if it is not None, else the run config's ``seed``, else 0."""
    return int(context.run_config.get("seed", 0)) if default is None else default


def report_delta(content: RecordDict, delta: float) -> None:
    """Add the measured contraction factor ``delta`` of the compression to a reply's metrics, creating a record if needed.

    A non-finite delta is left out, because the server rejects replies with non-finite metrics.
    """
    if math.isfinite(delta):
        records = [record for record in content.values() if isinstance(record, MetricRecord)]
        if not records:
            records = [MetricRecord()]
            content["robustcomp.metrics"] = records[0]
        records[0][DELTA_METRIC] = delta
