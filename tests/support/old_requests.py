"""A client of the old API, and single requests to it in both APIs."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from flwr.app import Array, ArrayRecord, ConfigRecord, Context, Message, RecordDict
from flwr.client import NumPyClient

from flwr_robustcomp import to_arrays
from flwr_robustcomp.wire.flower import addressed, envelope
from flwr_robustcomp.wire.old_api_records import FIT_CONFIG, FIT_MODEL, FIT_REPLY
from tests.support.apps import node
from tests.support.old_apps import MODEL, NDArrays, client_app, in_old_api

STEP = [np.linspace(-2, 3, 12, dtype=np.float32).reshape(3, 4), np.full(4, 0.25, dtype=np.float32)]
NAMED = {str(i): torch.from_numpy(array) for i, array in enumerate(MODEL)}


class Trains(NumPyClient):
    """Replies with what a function makes of the model."""

    def __init__(self, train: Callable[[NDArrays], NDArrays], metrics: dict[str, Any] | None = None) -> None:
        self.train = train
        self.metrics = {} if metrics is None else metrics

    def fit(self, parameters: NDArrays, config: dict[str, Any]) -> tuple[NDArrays, int, dict[str, Any]]:
        return self.train(parameters), 3, self.metrics


def steps(model: NDArrays) -> NDArrays:
    return [w - step for w, step in zip(model, STEP, strict=True)]


def numpy_arrays(model: NDArrays) -> ArrayRecord:
    """Return a model as it arrives: npy bytes without shape or dtype."""
    return ArrayRecord({str(i): Array("", (), "numpy.ndarray", Array(array).data) for i, array in enumerate(model)})


def old_request(
    model: NDArrays = MODEL, *, round_: int = 1, config: dict[str, Any] | None = None, group: str | None = None
) -> Message:
    content = RecordDict({FIT_MODEL: numpy_arrays(model), FIT_CONFIG: ConfigRecord(config or {})})
    message = Message(content, 7, "train", group_id=str(round_) if group is None else group)
    return addressed(content, envelope(message, f"old-{round_}"))


def fit(mods: list[Any], message: Message, context: Context | None = None, client: Any = None) -> Message:
    return client_app([in_old_api(mod) for mod in mods], lambda _: client or Trains(steps, {"loss": 0.5, "who": "me"}))(
        message, node() if context is None else context
    )


def arrays_of(reply: Message, key: str = FIT_REPLY) -> ArrayRecord:
    record = reply.content[key]
    assert isinstance(record, ArrayRecord)
    return record


def data(record: ArrayRecord) -> list[tuple[str, bytes]]:
    return [(array.stype, array.data) for array in record.values()]


def new_request(kind: str = "train", **config: Any) -> Message:
    model = {"layer.weight": NAMED["0"], "layer.bias": NAMED["1"]}
    content = RecordDict({"arrays": to_arrays(model), "config": ConfigRecord({"server-round": 1, **config})})
    return addressed(content, envelope(Message(content, 7, kind), "new"))
