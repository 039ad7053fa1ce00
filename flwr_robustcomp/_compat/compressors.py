"""Support for the compressor API and the payloads of version 0.1.0."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any

from flwr_robustcomp._compat.deprecation import Alias, Class, warn, with_members
from flwr_robustcomp.construction import replaced

__all__ = [
    "adapt_underscored",
    "call_check_shapes",
    "compressor_aliases",
    "delegates_vectors",
    "mod_aliases",
    "reads_unbucketed",
]

_OF_PAYLOADS = ("check", "decode", "norm", "norm_bounds", "sign_counts")


def _check_shapes(self: Any, shapes: Sequence[Sequence[int]]) -> None:
    warn("Compressor.check_shapes", "Packing.check")
    for shape in shapes:
        self.check_shape(shape)


def call_check_shapes(compressor: object, shapes: Sequence[Sequence[int]]) -> None:
    """Call a compressor's deprecated ``check_shapes`` method, but only if its class overrides that method."""
    if (check := getattr(type(compressor), "check_shapes", _check_shapes)) is not _check_shapes:
        check(compressor, shapes)


def _row_by_row(self: Any, x: Any, rngs: Sequence[Any]) -> list[Any]:
    return [self.compress(row, rng) for row, rng in zip(x, rngs, strict=True)]


def _of_packing(name: str) -> Alias:
    def assign(owner: Any, value: object) -> None:
        owner.packing = replaced(owner.packing, **{name: value})

    return Alias(f"packing.{name}", lambda owner: getattr(owner.packing, name), assign)


compressor_aliases = with_members(check_shapes=_check_shapes)
mod_aliases = with_members(compressor=_of_packing("compressor"), granularity=_of_packing("granularity"))


def adapt_underscored(cls: type) -> None:
    """Support compressor subclasses that define or call the 0.1.0 methods ``_encode``, ``_decode`` and ``_encode_array``.

    If a subclass overrides ``compress`` but not ``compress_rows``, make ``compress_rows`` call the override for each row.
    """
    if "compress" in vars(cls) and "compress_rows" not in vars(cls) and not cls.__module__.startswith("flwr_robustcomp."):
        with_members(compress_rows=_row_by_row)(cls)
    names = ("encode", "decode", "encode_array")
    if renamed := [name for name in names if f"_{name}" in vars(cls) and name not in vars(cls)]:
        warn(f"{cls.__name__}._{renamed[0]}", "encode, decode and encode_array")
        for name in renamed:
            setattr(cls, name, vars(cls)[f"_{name}"])
        for name in vars(cls).keys() & {*_OF_PAYLOADS, "accumulate", "inner_products", "decompress_rows"}:
            setattr(cls, name, _with_bytes(vars(cls)[name]))
    elif cls.__module__.startswith("flwr_robustcomp."):
        for name in names:
            setattr(cls, f"_{name}", getattr(cls, name))


def _with_bytes(method: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a method so that it receives payloads whose bodies are bytes, not memoryviews."""

    def copied(value: Any) -> Any:
        if isinstance(value, list | tuple):
            return [copied(entry) for entry in value]
        is_view = isinstance(getattr(value, "body", None), memoryview)
        return dataclasses.replace(value, body=bytes(value.body)) if is_view else value

    return functools.wraps(method)(lambda *args, **options: method(*copied(args), **options))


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

    with_members(accumulate=accumulate, **{name: delegating(getattr(cls, name)) for name in names})(cls)


def reads_unbucketed(*helpers: str) -> Callable[[Class], Class]:
    """Return a class decorator that lets `QSGD` or `TernGrad` decode payloads from 0.1.0 clients with the same configuration.

    Version 0.1.0 has one scale for the whole vector, and defaults to 16 levels and ``contraction=True``. Payloads with other
    parameters are still rejected. ``helpers`` names extra methods of the class that must accept such old payloads too.
    """

    def decorate(cls: Class) -> Class:
        names = (*_OF_PAYLOADS, "upgraded", *helpers)
        _delegate(cls, names, lambda self, payload: self.writer_of(payload.scalars))
        return with_members(writer_of=_writer_of)(cls)

    return decorate


def _writer_of(self: Any, scalars: Sequence[float]) -> Any:
    if scalars[0] == self._word:
        return self
    unbucketed = replaced(self, bucket=None)
    writers = [unbucketed, replaced(unbucketed, contraction=True)]
    if getattr(self, "levels", None) == 32:
        writers += [replaced(writer, levels=16) for writer in writers]
    return next((writer for writer in writers if writer._word == scalars[0]), self)


def delegates_vectors(is_matrix: Callable[[Sequence[int]], bool]) -> Callable[[Class], Class]:
    """Return a class decorator that makes ``LowRank(vectors=...)`` delegate non-matrix arrays to the ``vectors`` compressor."""

    def choose(self: Any, subject: Any) -> Any:
        return self if self.vectors is None or is_matrix(getattr(subject, "shape", subject)) else self.vectors

    def decorate(cls: Class) -> Class:
        _delegate(cls, (*_OF_PAYLOADS, "compress", "sent_as", "check_shape", "body_size_of", "delta_of", "omega_of"), choose)
        return with_members(plain=property(lambda self: self.vectors))(cls)

    return decorate
