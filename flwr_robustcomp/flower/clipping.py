"""What Flower's differential privacy does with integer arrays: from 1.45 on it either skips them, or raises an error."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Message, Metadata, RecordDict
from flwr.serverapp.strategy import (
    DifferentialPrivacyClientSideFixedClipping,
    DifferentialPrivacyServerSideFixedClipping,
    FedAvg,
)

from flwr_robustcomp.flower import LOG, reply_to

if TYPE_CHECKING:
    from torch import Tensor

__all__ = ["refused_arrays", "skipped_arrays"]


def skipped_arrays(model: Mapping[str, Tensor]) -> tuple[str, ...]:
    """Return the names of the arrays that this Flower neither clips nor counts in an update's norm, and warn of them once."""
    names = _discrete_arrays(model, _is_skipped)
    if names:
        _warn(names)
    return names


def refused_arrays(model: Mapping[str, Tensor]) -> tuple[str, ...]:
    """Return the names of the integer arrays for which this Flower raises an error when it adds noise."""
    return _discrete_arrays(model, _is_refused)


def _discrete_arrays(model: Mapping[str, Tensor], is_chosen: Callable[[np.dtype[Any]], bool]) -> tuple[str, ...]:
    discrete = {name: t.numpy().dtype for name, t in model.items() if not (t.is_floating_point() or t.is_complex())}
    dtypes = set(filter(is_chosen, set(discrete.values())))
    return tuple(name for name, dtype in discrete.items() if dtype in dtypes)


@functools.cache
def _warn(names: tuple[str, ...]) -> None:
    LOG.warning("Flower does not clip integer arrays, so differential privacy does not cover them: %s", ", ".join(names[:8]))


class _Recorder(FedAvg):
    """Keeps the arrays of one reply, and returns ``model`` as the aggregate. Without one, a wrapper draws no noise."""

    def __init__(self, model: ArrayRecord | None = None) -> None:
        super().__init__()
        self.model = model

    def configure_train(self, *_: Any, **__: Any) -> list[Message]:
        return []

    def aggregate_train(self, server_round: int, replies: Iterable[Message]) -> tuple[ArrayRecord | None, None]:
        self.arrays = next(iter(replies)).content.array_records["arrays"].to_numpy_ndarrays()
        return self.model, None


def _play_round(wrapper: Any, model: ArrayRecord, trained: ArrayRecord) -> None:
    """Let a privacy wrapper aggregate one reply, without logging."""
    reply = reply_to(Metadata(1, "sample", 1, 2, "", "", 0.0, 1.0, "train"), RecordDict({"arrays": trained}))
    disabled, LOG.disabled = LOG.disabled, True
    try:
        wrapper.configure_train(1, model, ConfigRecord(), None)
        wrapper.aggregate_train(1, [reply])
    finally:
        LOG.disabled = disabled


def _is_skipped(dtype: np.dtype[Any]) -> bool:
    """Whether Flower, clipping the update (2.0, 1) to norm 1, returns (1.0, 1) if its second array has this dtype."""
    model = ArrayRecord([np.zeros(1), np.zeros(1, dtype)])
    trained = ArrayRecord([np.full(1, 2.0), np.ones(1, dtype)])
    recorder = _Recorder()
    try:
        _play_round(DifferentialPrivacyServerSideFixedClipping(recorder, 0.0, 1.0, 1), model, trained)
        return bool(np.allclose(recorder.arrays, 1.0))
    except Exception:  # noqa: BLE001 - until 1.44 NumPy refuses to scale the integers
        return False


def _is_refused(dtype: np.dtype[Any]) -> bool:
    """Whether Flower raises `ValueError` when it adds noise to this dtype. The sample is empty, so nothing is drawn."""
    model = ArrayRecord([np.zeros(0, dtype)])
    try:
        _play_round(DifferentialPrivacyClientSideFixedClipping(_Recorder(model), 1.0, 1.0, 1), model, model)
    except ValueError:
        return True
    return False
