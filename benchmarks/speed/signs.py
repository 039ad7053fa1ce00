"""The compiled loops on one core: every target that this machine runs, numpy, and what the core can do at best."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import numpy as np
import torch

from benchmarks.harness.report import Section, Table, Target, milliseconds, times
from benchmarks.speed.limits import Limits
from flwr_robustcomp import kernels
from flwr_robustcomp.compressors.ops.columns import Signs
from flwr_robustcomp.compressors.ops.hadamard import rotate
from flwr_robustcomp.compressors.ops.norms import magnitudes
from flwr_robustcomp.compressors.ops.signs import accumulate_block_signs, sign_dots, sign_products
from flwr_robustcomp.compressors.sign import pack_signs
from flwr_robustcomp.rules.sign_ranks import add_uncut_signs

__all__ = ["measure"]

_BLOCK = 4096
"""Coordinates that share a scale, as in a rotated vector."""


@dataclass(frozen=True)
class _Loop:
    """A loop, and what the plain way to do its work has to do.

    Attributes
    ----------
    run : callable
        Does it once.
    size : int
        Bytes that are read and written.
    sums, counts : int
        Additions of floats, and words whose bits are counted.
    """

    run: Callable[[], object]
    size: int
    sums: int = 0
    counts: int = 0


def measure(quick: bool) -> Section:
    """Measure every loop with every target by turns."""
    m, d, repetitions = (20, 10_000, 1) if quick else (200, 795_010, 7)
    loops, targets = _loops(m, d), kernels.available()
    best = {(name, target): np.inf for name in loops for target in targets}
    with _one_thread():
        for _ in range(repetitions):
            for name, target in best:
                with kernels.using(target):
                    best[name, target] = min(best[name, target], _seconds(loops[name].run))
    limits = Limits.measured(1 << 20 if quick else 1 << 28)
    rows = []
    for name, loop in loops.items():
        cells = [milliseconds(best[name, target]) for target in targets]
        reading, computing = loop.size / limits.bytes, loop.sums / limits.sums + loop.counts / limits.counts
        work = f"{(loop.sums or loop.counts) / 1e6:,.1f} M {'sums' if loop.sums else 'counts'}"
        closeness = times(best[name, targets[0]] / max(reading, computing))
        rows.append(
            (name, *cells, f"{loop.size / 1e6:.1f} MB", milliseconds(reading), work, milliseconds(computing), closeness)
        )
    gained = min(best[name, kernels.NUMPY] / best[name, targets[0]] for name in loops if name != _PACKING)
    target = "kernels, times faster than numpy in every loop"
    return Section(
        "Loops over packed signs",
        f"{m} vectors of d = {d:,}, one thread, least of {repetitions} by turns. All targets give the same bits. *Bytes* "
        "is what a loop has to read and write. *Operations* is what the plain way to do its work takes: additions of "
        "floats, or words of 64 bits whose set bits are counted. Beside each stands the time that it takes at the limit "
        f"of this core, measured in the same run: {limits.bytes / 1e9:.1f} GB/s from memory, {limits.sums / 1e9:.1f} G "
        f"additions and {limits.counts / 1e9:.1f} G counts per second in the first-level cache. The last column is the "
        "time of the first target over the longer of the two. Below 1x, a loop needs fewer operations than the plain way.",
        [Table("Times", ("loop", *targets, "bytes", "at the limit", "operations", "at the limit", "first / limit"), rows)],
        [Target(target, "2x", times(gained), gained >= 2)] if len(targets) > 1 else [],
    )


@contextmanager
def _one_thread() -> Iterator[None]:
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(before)


def _seconds(run: Callable[[], object]) -> float:
    start = time.perf_counter()
    run()
    return time.perf_counter() - start


_PACKING = "packing one vector (numpy throughout)"


def _loops(m: int, d: int) -> dict[str, _Loop]:
    rng = np.random.default_rng(0)
    bits = rng.integers(0, 2, (m, d), dtype=np.bool_)
    some = rng.integers(0, 2, (m, d), dtype=np.bool_)
    packed, plus, minus = ([row.tobytes() for row in np.packbits(x, 1, "little")] for x in (bits, bits & some, ~bits & some))
    sizes = [_BLOCK] * (d // _BLOCK) + [d % _BLOCK] * (d % _BLOCK > 0)
    scales, each = rng.uniform(0.5, 2.0, (m, 1)), rng.uniform(0.5, 2.0, (m, len(sizes)))
    out, x = np.zeros(d, np.float32), rng.standard_normal(d)
    one, many, ternary = Signs(scales, [d], packed), Signs(each, sizes, packed), Signs(scales, [d], plus, minus)
    flat = x.astype(np.float32)
    dense = torch.from_numpy(flat)

    def trimmed(signs: Signs) -> Callable[[], object]:
        return lambda: add_uncut_signs(out, signs, np.arange(m), np.ones(m), m // 9)

    bitmaps, vector, pairs = m * d // 8, 4 * d, m * (m - 1) // 2 * -(-d // 64)
    summed = {"size": bitmaps + 2 * vector, "sums": m * d}
    return {
        "weighted sum, one scale": _Loop(lambda: accumulate_block_signs(out, packed, scales, [d]), **summed),
        f"weighted sum, a scale for each {_BLOCK:,}": _Loop(lambda: accumulate_block_signs(out, packed, each, sizes), **summed),
        "inner products of all pairs, one scale": _Loop(lambda: sign_products(one), bitmaps, counts=pairs),
        f"inner products of all pairs, a scale for each {_BLOCK:,}": _Loop(lambda: sign_products(many), bitmaps, counts=pairs),
        "inner products of all pairs of ternary vectors": _Loop(lambda: sign_products(ternary), 2 * bitmaps, counts=2 * pairs),
        "trimmed mean, one scale": _Loop(trimmed(one), **summed),
        f"trimmed mean, a scale for each {_BLOCK:,}": _Loop(trimmed(many), **summed),
        "trimmed mean of ternary vectors": _Loop(trimmed(ternary), 2 * bitmaps + 2 * vector, sums=m * d),
        "products with a dense vector": _Loop(lambda: sign_dots(packed, x, [d]), bitmaps + 2 * vector, sums=m * d),
        "rotating one vector": _Loop(lambda: rotate(flat, 0, 1), 2 * vector, sums=12 * d),  # 2^12 coordinates are mixed
        "mean magnitude of one vector": _Loop(lambda: magnitudes(flat[None]), vector, sums=d),
        _PACKING: _Loop(lambda: pack_signs(dense), vector + d // 8, sums=d),  # a comparison takes as long as a sum
    }
