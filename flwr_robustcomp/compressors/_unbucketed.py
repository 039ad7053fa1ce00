"""Decoding the `QSGD` and `TernGrad` payloads of nodes that run release 0.1.0."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

from flwr_robustcomp.construction import replaced

__all__ = ["reads_unbucketed"]

Class = TypeVar("Class", bound=type)

_OF_PAYLOADS = ("check", "decode", "norm", "norm_bounds", "sign_counts")


def _delegate(cls: type, names: Sequence[str], choose: Callable[[Any, Any], Any]) -> None:
    """Patch a compressor class so that the methods in ``names``, and `accumulate`, can forward calls to another compressor.

    ``choose(self, first_argument)`` returns the compressor to use; if that is ``self``, the original method runs.
    """

    def delegating(method: Callable[..., Any]) -> Callable[..., Any]:
        parameter = method.__code__.co_varnames[1]

        @functools.wraps(method)
        def call(self: Any, *args: Any, **options: Any) -> Any:
            chosen = choose(self, args[0] if args else options[parameter])
            return method(self, *args, **options) if chosen is self else getattr(chosen, method.__name__)(*args, **options)

        return call

    add = vars(cls)["accumulate"]

    @functools.wraps(add)
    def accumulate(self: Any, out: Any, payloads: Sequence[Any], weights: Sequence[float]) -> None:
        current = []
        for index, payload in enumerate(payloads):
            if (chosen := choose(self, payload)) is self:
                current.append(index)
            else:
                chosen.accumulate(out, [payload], [weights[index]])
        add(self, out, [payloads[index] for index in current], [weights[index] for index in current])

    members = {name: delegating(getattr(cls, name)) for name in names} | {"accumulate": accumulate}
    for name, member in members.items():
        setattr(cls, name, member)


def reads_unbucketed(*helpers: str) -> Callable[[Class], Class]:
    """Return a class decorator that lets `QSGD` or `TernGrad` decode payloads from 0.1.0 clients with the same configuration.

    Version 0.1.0 has one scale for the whole vector, and defaults to 16 levels and ``contraction=True``. Payloads with other
    parameters are still rejected. ``helpers`` names extra methods of the class that must accept such old payloads too.
    """

    def decorate(cls: Class) -> Class:
        names = (*_OF_PAYLOADS, "upgraded", *helpers)
        _delegate(cls, names, lambda self, payload: self.writer_of(payload.scalars))
        cls.writer_of = _writer_of  # type: ignore[attr-defined]
        return cls

    return decorate


def _writer_of(self: Any, scalars: Sequence[float]) -> Any:
    if scalars[0] == self._word:
        return self
    unbucketed = replaced(self, bucket=None)
    writers = [unbucketed, replaced(unbucketed, contraction=True)]
    if getattr(self, "levels", None) == 32:
        writers += [replaced(writer, levels=16) for writer in writers]
    return next((writer for writer in writers if writer._word == scalars[0]), self)
