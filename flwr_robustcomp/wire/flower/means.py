"""The private parts of ``FedAvg.aggregate_train``, which the optimisers inherit: its check of the replies, and its mean."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from flwr.app import ArrayRecord, RecordDict
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp._internal.signatures import signature_of
from flwr_robustcomp.wire.flower import warn_once

__all__ = ["CHECK", "has_check", "shortcut"]

CHECK = "_check_and_log_replies"
"""The name of the method by which Flower's strategies split and validate their replies."""

Shortcut = Callable[[Sequence[RecordDict], str], ArrayRecord | None]
"""Gets the replies' contents and the name of their weight. Returns their mean, or None to let Flower compute it."""

_MEAN = "aggregate_arrayrecords"

_SHORTCUT: ContextVar[Shortcut | None] = ContextVar("shortcut", default=None)


def has_check() -> bool:
    """Whether this Flower has the private method `CHECK` in the form that the server hooks; warns once if not."""
    method = getattr(FedAvg, CHECK, None)
    if callable(method) and list(signature_of(method).parameters) == ["self", "replies", "is_train", "validate"]:
        return True
    warn_once(f"FedAvg.{CHECK}", "replies whose records differ from the others' may be rejected, or cost a round")
    return False


@dataclass(frozen=True)
class _Mean:
    """Stands for Flower's function, and differs from it only within `shortcut`."""

    flowers: Callable[..., ArrayRecord]

    def __call__(self, *args: Any, **options: Any) -> ArrayRecord:
        function = _SHORTCUT.get()
        mean = None
        if function is not None and len(args) == 2 and not options:  # a further argument could change the mean
            mean = function(*args)
        return self.flowers(*args, **options) if mean is None else mean


@contextlib.contextmanager
def shortcut(function: Shortcut) -> Iterator[None]:
    """Return a context in which FedAvg asks ``function`` first for the mean of its replies, in this thread only.

    FedAvg has no method for that mean, so the name in its module is rebound. That is never undone, because another thread may
    be in such a context.
    """
    module = sys.modules[FedAvg.__module__]
    mean = getattr(module, _MEAN, None)
    if mean is None:
        warn_once(_MEAN, "an override of aggregate_train is slower, because each reply is decoded")
    elif not isinstance(mean, _Mean):
        setattr(module, _MEAN, _Mean(mean))
    token = _SHORTCUT.set(function)
    try:
        yield
    finally:
        _SHORTCUT.reset(token)
