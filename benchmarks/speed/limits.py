"""What one core of this machine does at most, measured by small loops in C that do nothing else."""

from __future__ import annotations

import ctypes
import math
import subprocess
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Self

import numpy as np

from flwr_robustcomp.kernels.build import compiler

__all__ = ["Limits"]

_FLAGS = ["-O3", "-march=native", "-ffast-math", "-shared", "-fPIC"]

_TIMES = 10_000
"""How often the loops go over the same 16 KiB."""


@dataclass(frozen=True)
class Limits:
    """Of one core, per second.

    Attributes
    ----------
    bytes : float
        Read from memory that no cache holds.
    sums : float
        Additions of floats in the first-level cache.
    counts : float
        Words of 64 bits of which the set bits are counted, there too.
    """

    bytes: float
    sums: float
    counts: float

    @classmethod
    def measured(cls, size: int) -> Self:
        """Measure them, reading ``size`` bytes from memory; without a C compiler, sums and counts have no limit."""
        memory = np.ones(size // 8, np.uint64)
        read = size / min(_seconds(memory.max) for _ in range(5))
        if (found := compiler()) is None:
            return cls(read, math.inf, math.inf)
        with tempfile.TemporaryDirectory() as folder:
            library = Path(folder) / "limits.clib"
            subprocess.run([found, *_FLAGS, str(Path(__file__).with_name("limits.c")), "-o", str(library)], check=True)
            loops = ctypes.CDLL(str(library))
        floats, words = np.ones(4096, np.float32), np.arange(2048, dtype=np.uint64)
        pointer, number = ctypes.c_void_p, ctypes.c_size_t
        loops.add_floats.argtypes, loops.count_bits.argtypes = [pointer, number, number], [pointer, pointer, number, number]
        add = min(_seconds(lambda: loops.add_floats(floats.ctypes.data, floats.size, _TIMES)) for _ in range(5))
        half = words.size // 2
        count = min(
            _seconds(lambda: loops.count_bits(words.ctypes.data, words[half:].ctypes.data, half, _TIMES)) for _ in range(5)
        )
        return cls(read, floats.size * _TIMES / add, half * _TIMES / count)


def _seconds(run: Callable[[], object]) -> float:
    start = time.perf_counter()
    run()
    return time.perf_counter() - start
