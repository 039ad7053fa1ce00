"""The arrays that Flower's differential privacy skips. From 1.45 on it clips floating-point arrays only."""

from __future__ import annotations

import functools
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Message, Metadata, RecordDict
from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping, FedAvg

from flwr_robustcomp.flower import LOG, reply_to

if TYPE_CHECKING:
    from torch import Tensor

__all__ = ["skipped_arrays"]


def skipped_arrays(model: Mapping[str, Tensor]) -> tuple[str, ...]:
    """Return the names of the arrays that this Flower neither clips nor counts in an update's norm, and warn of them once."""
    discrete = {name: t.numpy().dtype for name, t in model.items() if not (t.is_floating_point() or t.is_complex())}
    dtypes = set(filter(_is_skipped, set(discrete.values())))
    if names := tuple(name for name, dtype in discrete.items() if dtype in dtypes):
        _warn(names)
    return names


@functools.cache
def _warn(names: tuple[str, ...]) -> None:
    LOG.warning("Flower does not clip integer arrays, so differential privacy does not cover them: %s", ", ".join(names[:8]))


class _Recorder(FedAvg):
    """Keeps the arrays of one reply. It returns no model, so a wrapper draws no noise."""

    def configure_train(self, *_: Any, **__: Any) -> list[Message]:
        return []

    def aggregate_train(self, server_round: int, replies: Iterable[Message]) -> tuple[None, None]:
        self.arrays = next(iter(replies)).content.array_records["arrays"].to_numpy_ndarrays()
        return None, None


def _is_skipped(dtype: np.dtype[Any]) -> bool:
    """Whether Flower, clipping the update (2.0, 1) to norm 1, returns (1.0, 1) if its second array has this dtype."""
    update = RecordDict({"arrays": ArrayRecord([np.full(1, 2.0), np.ones(1, dtype)])})
    reply = reply_to(Metadata(1, "sample", 1, 2, "", "", 0.0, 1.0, "train"), update)
    disabled, LOG.disabled = LOG.disabled, True  # the wrapper would log the sample's clipping norm
    try:
        wrapper: Any = DifferentialPrivacyServerSideFixedClipping(recorder := _Recorder(), 0.0, 1.0, 1)
        wrapper.configure_train(1, ArrayRecord([np.zeros(1), np.zeros(1, dtype)]), ConfigRecord(), None)
        wrapper.aggregate_train(1, [reply])
        return bool(np.allclose(recorder.arrays, 1.0))
    except Exception:  # noqa: BLE001 - until 1.44 NumPy refuses to scale the integers
        return False
    finally:
        LOG.disabled = disabled
