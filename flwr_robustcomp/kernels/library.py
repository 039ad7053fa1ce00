"""The compiled kernels, found when the package is imported; numpy stands in where they are not.

Each kernel has a numpy form that gives the same bits: the order of every sum is ours. A kernel is never needed, and a
caller asks for it by name: ``kernel("add_signs_f32")`` is None where numpy is to do the work.
"""

from __future__ import annotations

import ctypes
import os
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from threading import Thread
from typing import Any, TypeVar

import numpy as np
import numpy.typing as npt

from flwr_robustcomp._internal.lazy import torch, torch_is_loaded
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.kernels.build import LIBRARY, TARGETS, digest

__all__ = [
    "NUMPY",
    "VARIABLE",
    "Kernel",
    "address",
    "addresses",
    "available",
    "in_parts",
    "in_use",
    "kernel",
    "mapped",
    "using",
]

T = TypeVar("T")

NUMPY = "numpy"
"""What stands in for the kernels."""

VARIABLE = "ROBUSTCOMP_KERNELS"
"""An environment variable that asks for one of `available`; by default the fastest serves."""

_TYPES = {"p": ctypes.c_void_p, "n": ctypes.c_size_t, "u": ctypes.c_uint64}
_ARGUMENTS = {
    "add_entries": "pppnp",
    "add_signs": "pnnpnppn",
    "add_uncut": "pnnppnppppnp",
    "add_words": "pnnnppppnn",
    "any_in_runs": "ppppn",
    "clipped_sum": "ppppnpppppnnn",
    "copy_runs": "pppppnn",
    "count_codes": "ppnn",
    "count_levels": "ppnp",
    "dot_signs": "pnnpnpp",
    "large_entries": "pnpp",
    "largest": "ppnn",
    "magnitudes": "pppnn",
    "make_words": "pppnp",
    "measure_words": "ppnnnnppp",
    "multiply_signs": "pnnppnpppnpn",
    "pack_blocks": "ppppnu",
    "pack_eden": "pppnpnpn",
    "pack_rotated": "pppnnu",
    "pack_uints": "ppnn",
    "read_gaps": "pnnpnnp",
    "read_words": "pnnppp",
    "rotate": "ppnnu",
    "round_levels": "ppppppnnn",
    "round_to_planes": "pppnnnn",
    "squares": "pppnn",
    "unpack_eden": "ppnpn",
    "unpack_planes": "pppnnnnnnu",
    "unpack_rotated": "pppnnu",
    "unpack_uints": "ppnnn",
    "unrotate": "pppnnu",
    "wide_magnitudes": "pppnn",
    "wide_squares": "pppnn",
    "write_gaps": "pnnpnpnpp",
    "write_words": "pppnppp",
}
"""The arguments of each kernel, whatever its type: p for a pointer, n for a size, u for 64 bits."""

_LEAST = 1 << 22
"""Steps of a kernel, about a millisecond, below which a thread costs more than it saves."""

_NO_BYTES = ctypes.c_char * 0

Kernel = Callable[..., Any]


def _load() -> ctypes.CDLL | None:
    path = Path(__file__).parent / LIBRARY
    try:
        library = ctypes.CDLL(str(path))
        made_from = ctypes.string_at(ctypes.addressof(ctypes.c_char.in_dll(library, "robustcomp_digest"))).decode()
    except (OSError, ValueError):  # not there, or of another system
        return None
    return library if digest() in ("", made_from) else None


_LIBRARY = _load()
_KNOWN: dict[tuple[str, str], Kernel] = {}


def available() -> tuple[str, ...]:
    """Return what can do the work on this machine, the fastest first: targets of the compiled kernels, and `NUMPY`."""
    if _LIBRARY is None:
        return (NUMPY,)
    return (*reversed(list(TARGETS)[: _LIBRARY.robustcomp_level() + 1]), NUMPY)


def _chosen() -> str:
    asked = os.environ.get(VARIABLE) or available()[0]
    require(asked in available(), VARIABLE, asked, f"one of {', '.join(available())}")
    return asked


class _Use:
    """What does the work in this process."""

    target = _chosen()


def in_use() -> str:
    """Return which of `available` does the work."""
    return _Use.target


@contextmanager
def using(target: str) -> Iterator[None]:
    """Let another of `available` do the work, in this process, for a while; to compare them."""
    require(target in available(), "target", target, f"one of {', '.join(available())}")
    before, _Use.target = _Use.target, target
    try:
        yield
    finally:
        _Use.target = before


def kernel(name: str) -> Kernel | None:
    """Return a kernel by its name in the C source, for the target in use; None where numpy does the work."""
    target = _Use.target
    if target == NUMPY or _LIBRARY is None:
        return None
    found = _KNOWN.get((name, target))
    if found is None:
        found = getattr(_LIBRARY, f"{name}_{target}")
        found.argtypes = [_TYPES[kind] for kind in _ARGUMENTS[name.removesuffix("_f32").removesuffix("_f64")]]
        _KNOWN[name, target] = found
    return found


def address(array: npt.NDArray[Any]) -> int:
    """Return where the entries of a contiguous array begin; the caller keeps it alive."""
    if not array.flags.c_contiguous:
        raise ConfigurationError("an array for a kernel must be contiguous, got strides")
    if array.flags.writeable:  # in a third of the time
        return ctypes.addressof(_NO_BYTES.from_buffer(array))  # type: ignore[arg-type]
    return int(array.__array_interface__["data"][0])


def addresses(bodies: Sequence[bytes]) -> ctypes.Array[ctypes.c_char_p]:
    """Return pointers to bytes, which the caller keeps alive; nothing is copied."""
    return (ctypes.c_char_p * len(bodies))(*[_pointer(body) for body in bodies])


def _pointer(body: bytes) -> ctypes.c_char_p:
    """Return a pointer to bytes, or to the memoryview that stands for them where they lie in a mapped file."""
    return ctypes.c_char_p(body if type(body) is bytes else address(np.asarray(body)))


def _threads() -> int:
    """Return as many as torch was told to use. A process without torch is a client's, whose few kernels need only one."""
    return torch.get_num_threads() if torch_is_loaded() else 1


def in_parts(work: Callable[[int, int], None], size: int, steps: int, unit: int = 64) -> None:
    """Call ``work(start, stop)`` on parts of ``size`` coordinates, in as many threads as torch was told to use.

    Parameters
    ----------
    work : callable
        Lets go of the interpreter's lock, as kernels do. Parts do not meet, and a part's result does not depend on the others.
    size : int
        Number of coordinates.
    steps : int
        How much work there is, in all; a little is done at once.
    unit : int
        Parts begin at multiples of it.
    """
    count = max(1, min(_threads(), steps // _LEAST, size // unit))
    step = -(-size // (count * unit)) * unit
    parts = [(start, min(start + step, size)) for start in range(0, size, step)]
    helpers = [Thread(target=work, args=part) for part in parts[1:]]
    for thread in helpers:
        thread.start()
    for part in parts[:1]:
        work(*part)
    for thread in helpers:
        thread.join()


def mapped(work: Callable[[int], T], items: range, steps: int) -> list[T]:
    """Return ``work`` of each item, from as many threads as torch was told to use; ``steps`` is as for `in_parts`."""
    if (count := min(_threads(), steps // _LEAST, len(items))) < 2:
        return [*map(work, items)]
    with ThreadPoolExecutor(count) as pool:
        return [*pool.map(work, items)]
