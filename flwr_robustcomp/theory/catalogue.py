"""Example configurations of every registered compressor for tables and advice, and the entropy of their payloads."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import MISSING, Field, dataclass, fields, is_dataclass
from typing import Any

import numpy as np

from flwr_robustcomp.compressors import (
    COMPRESSORS,
    QSGD,
    Compressor,
    CrossPolytope,
    Drive,
    Eden,
    Identity,
    L1Sign,
    LowRank,
    NonZeros,
    Payload,
    RandomK,
    RotatedQuantizer,
    Sign,
    SparseTernary,
    SphericalNet,
    TernGrad,
    TopK,
)

Entropy = Callable[[Compressor, Payload], float]
"""A function (compressor, payload) that returns the bits an ideal coder needs for the payload, without the header."""


@dataclass(frozen=True)
class Entry:
    """The example configurations of one registered compressor, and the function that estimates its payloads' entropy.

    Attributes
    ----------
    configurations : tuple of Compressor
        The configurations shown in tables, cheapest first.
    entropy : callable
        Returns the bits that an ideal coder needs for a payload.
    matrix : bool
        Whether the compressor is meant for matrices, and so is not shown on flat vectors.
    """

    configurations: tuple[Compressor, ...]
    entropy: Entropy
    matrix: bool = False


def label(compressor: Compressor) -> str:
    """Return a compressor's constructor call as text, with only the non-default parameters."""
    if not is_dataclass(compressor):
        return repr(compressor)
    changed = [(f.name, getattr(compressor, f.name)) for f in fields(compressor) if getattr(compressor, f.name) != _default(f)]
    text = ", ".join(f"{name}={label(value) if isinstance(value, Compressor) else repr(value)}" for name, value in changed)
    return f"{type(compressor).__name__}({text})"


def _default(field: Field[Any]) -> object:
    return field.default if field.default_factory is MISSING else field.default_factory()


def subset_bits(d: int, k: int) -> float:
    """Return log2 C(d, k), the bits needed to identify k of d positions."""
    return (math.lgamma(d + 1) - math.lgamma(k + 1) - math.lgamma(d - k + 1)) / math.log(2)


def entropy_of_entries(compressor: Compressor, payload: Payload) -> float:
    """Return a quantised payload's entropy in bits: d times the empirical entropy of its d decoded entries."""
    _, counts = np.unique(compressor.decompress(payload).double().numpy(), return_counts=True)
    shares = counts / payload.size
    return float(-payload.size * np.sum(shares * np.log2(shares)))


def entropy_in_buckets(compressor: Compressor, payload: Payload) -> float:
    """Return the entropy in bits of a payload quantised in buckets: the entropy of its symbols, plus one float per bucket.

    The float is the bucket's scale. A symbol is a decoded entry divided by the smallest non-zero magnitude in its bucket.
    """
    bucket = getattr(compressor, "bucket", None)
    if bucket is None:
        return entropy_of_entries(compressor, payload)
    entries = compressor.decompress(payload).double().numpy()
    symbols = np.zeros(payload.size)
    for start in range(0, payload.size, bucket):
        values = entries[start : start + bucket]
        if (magnitudes := np.abs(values[values != 0])).size:
            symbols[start : start + bucket] = np.rint(values / magnitudes.min())
    shares = np.unique(symbols, return_counts=True)[1] / payload.size
    scales = 8.0 * payload.dtype.itemsize * math.ceil(payload.size / bucket)
    return float(scales - payload.size * np.sum(shares * np.log2(shares)))


def entropy_of_values(compressor: Compressor, payload: Payload) -> float:
    """Return the entropy estimate in bits for an uncompressed payload: its full size, as floats count as incompressible."""
    return 8.0 * payload.size * payload.dtype.itemsize


def subset_and_values(compressor: Compressor, payload: Payload) -> float:
    """Return a sparse payload's entropy in bits: log2 C(d, k) for the positions of its k non-zeros, plus k floats."""
    k = int((compressor.decompress(payload) != 0).sum())
    return subset_bits(payload.size, k) + 8.0 * k * payload.dtype.itemsize


def whole_body(compressor: Compressor, payload: Payload) -> float:
    """Return a payload's size in bits without its header. This is the entropy estimate for encodings with no redundancy."""
    return 8.0 * len(payload.body)


_ENTRIES: dict[str, Entry] = {
    "cross-polytope": Entry((CrossPolytope(repetitions=100), CrossPolytope(repetitions=1000)), whole_body),
    "drive": Entry((Drive(), Drive(unbiased_scale=True)), whole_body),
    "eden": Entry((Eden(), Eden(bits=4), Eden(bits=8)), whole_body),
    "identity": Entry((Identity(),), entropy_of_values),
    "l1-sign": Entry((L1Sign(),), entropy_of_entries),
    "low-rank": Entry(
        (LowRank(rank=2), LowRank(rank=2, method="power"), LowRank(rank=2, method="atomo")), whole_body, matrix=True
    ),
    "non-zeros": Entry((NonZeros(),), entropy_of_entries),
    "qsgd": Entry((QSGD(levels=1), QSGD(levels=16), QSGD(), QSGD(coding="fixed"), QSGD(levels=300)), entropy_in_buckets),
    "random-k": Entry((RandomK(ratio=0.01), RandomK(ratio=0.1), RandomK(ratio=0.5)), whole_body),
    "rotated-quantizer": Entry((RotatedQuantizer(levels=2), RotatedQuantizer(levels=16)), whole_body),
    "sign": Entry((Sign(),), entropy_of_entries),
    "sparse-ternary": Entry((SparseTernary(ratio=0.01), SparseTernary(ratio=0.1)), entropy_of_entries),
    "spherical-net": Entry((SphericalNet(), SphericalNet(block=64, bits=8)), whole_body),
    "tern-grad": Entry((TernGrad(), TernGrad(coding="fixed"), TernGrad(clip=2.5)), entropy_in_buckets),
    "top-k": Entry((TopK(ratio=0.01), TopK(ratio=0.1), TopK(ratio=0.5), TopK(ratio=0.01, coding="fixed")), subset_and_values),
}


def _catalogue() -> Iterator[tuple[str, Entry]]:
    for name, cls in COMPRESSORS.items():
        if name in _ENTRIES:
            yield name, _ENTRIES[name]
            continue
        try:
            yield name, Entry((cls(),), whole_body, matrix=cls.wants_matrices)
        except (TypeError, ValueError):  # a parameter has no default; a test then demands an explicit entry
            continue


CATALOGUE: dict[str, Entry] = dict(_catalogue())
"""Example configurations by registered compressor name, for tables and advice. An unlisted compressor gets its defaults."""
