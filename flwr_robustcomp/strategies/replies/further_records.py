"""Validated access to extra arrays in a reply, such as SCAFFOLD's control variates."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from flwr.app import ArrayRecord
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp.errors import WireError
from flwr_robustcomp.strategies.replies.common import Update

__all__ = ["further_arrays"]


def further_arrays(update: Update, key: str, like: Mapping[str, Tensor]) -> dict[str, Tensor] | None:
    """Return validated copies of the extra dense arrays that an accepted reply holds in the ArrayRecord ``key``.

    Return None if the record is missing, has non-finite values, or differs from ``like`` in names, shapes or dtypes. A client's
    fault never raises. Call this from a strategy's ``aggregate``.

    Examples
    --------
    >>> import torch
    >>> from flwr.app import ArrayRecord, Message, RecordDict
    >>> from flwr_robustcomp import to_arrays
    >>> from flwr_robustcomp.strategies.replies.common import Update
    >>> class Reply:
    ...     content = RecordDict({"control": to_arrays({"w": torch.tensor([1.0, 2.0])})})
    >>> update = Update(Reply, 7, (), {}, None, {})
    >>> further_arrays(update, "control", {"w": torch.zeros(2)})
    {'w': tensor([1., 2.])}
    >>> further_arrays(update, "control", {"w": torch.zeros(3)}) is None
    True
    """
    record = update.message.content.get(key)
    if not isinstance(record, ArrayRecord) or record.keys() != like.keys():
        return None
    records: dict[str, Tensor] = {}
    for name, wanted in like.items():
        try:
            records[name] = wire.read_dense(record[name], tuple(wanted.shape), wanted.dtype)
        except WireError:
            return None
        if not bool(torch.isfinite(records[name]).all()):
            return None
    return records
