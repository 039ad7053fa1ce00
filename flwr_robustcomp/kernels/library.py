"""Loading of the optional C kernels, and the threads that share their work. Only `ops.accelerator` calls the kernels."""

from __future__ import annotations

import ctypes
import math
import os
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from threading import Thread
from typing import Any, TypeVar

import numpy.typing as npt

from flwr_robustcomp._internal.lazy import torch, torch_is_loaded
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.kernels.build import LIBRARY, TARGETS, digest

T = TypeVar("T")
R = TypeVar("R")

NUMPY = "numpy"
"""The name of the backend that uses the NumPy fallbacks instead of C kernels."""

VARIABLE = "ROBUSTCOMP_KERNELS"
"""The environment variable that selects the kernel backend (a C instruction set, or NumPy); the default is the fastest."""

_TYPES = {"p": ctypes.c_void_p, "n": ctypes.c_size_t, "u": ctypes.c_uint64}
_ARGUMENTS = {
    "add_folded": "pppnnnnn",
    "add_signs": "pnnpnppn",
    "any_in_runs": "ppppn",
    "clipped_planes": "pppppppppnnnppppnnnnnnu",
    "clipped_sum": "pppppppppnnnpn",
    "copy_runs": "pppppnn",
    "dot_planes": "ppppnnnnnu",
    "dot_signs": "pnnpnpp",
    "dot_signs_short": "ppnppn",
    "folded_squares": "ppn",
    "largest": "ppnn",
    "level_squares": "ppnnpn",
    "magnitudes": "pppnn",
    "make_words": "pppnp",
    "multiply_signs": "pnnppnpppnpn",
    "read_gaps": "pnnpnnp",
    "read_words": "pnnppp",
    "rotate": "ppnnu",
    "round_to_bfloat16": "ppn",
    "round_to_planes": "pppnnnn",
    "squares": "pppnn",
    "unpack_planes": "pppnnnnnnu",
    "unrotate": "pppnnu",
    "wide_magnitudes": "pppnn",
    "wide_squares": "pppnn",
    "widen_bfloat16": "ppn",
    "write_gaps": "pnnpnpnpp",
    "write_words": "pppnppp",
}
"""Each kernel's C signature, shared by its float32 and float64 variants: p is a pointer, n a size_t, u a uint64."""

_LEAST = 1 << 22
"""The least work, in inner-loop steps (about a millisecond), for which a kernel starts another thread."""

_ITEMS_OF_A_THREAD = 16
"""`streamed` starts a thread for so many items, so that those in progress take a small share of the memory of all."""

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
    """Return the kernel backends that this machine supports, fastest first: C builds such as "avx2", and last "numpy"."""
    if _LIBRARY is None:
        return (NUMPY,)
    return (*reversed(list(TARGETS)[: _LIBRARY.robustcomp_level() + 1]), NUMPY)


def _chosen() -> str:
    asked = os.environ.get(VARIABLE) or available()[0]
    require(asked in available(), VARIABLE, asked, f"one of {', '.join(available())}")
    return asked


class _Use:
    """The kernel backend that is currently selected in this process."""

    target = _chosen()


def in_use() -> str:
    """Return the name of the active kernel backend, one of `available`."""
    return _Use.target


@contextmanager
def using(target: str) -> Iterator[None]:
    """Temporarily switch the whole process to another kernel backend from `available`, for example to compare them."""
    require(target in available(), "target", target, f"one of {', '.join(available())}")
    before, _Use.target = _Use.target, target
    try:
        yield
    finally:
        _Use.target = before


def kernel(name: str) -> Kernel:
    """Return the named C kernel of the active backend, which must not be `NUMPY`."""
    target = _Use.target
    function = _KNOWN.get((name, target))
    if function is None:
        function = getattr(_LIBRARY, f"{name}_{target}")
        function.argtypes = [_TYPES[kind] for kind in _ARGUMENTS[name.removesuffix("_f32").removesuffix("_f64")]]
        _KNOWN[name, target] = function
    return function


def address(array: npt.NDArray[Any]) -> int:
    """Return the data pointer of a contiguous array; the caller must keep the array alive."""
    flags = array.flags
    if not flags.c_contiguous:
        raise ConfigurationError("an array for a kernel must be contiguous, got strides")
    if flags.writeable:  # in a third of the time
        return ctypes.addressof(_NO_BYTES.from_buffer(array))  # type: ignore[arg-type]
    return int(array.__array_interface__["data"][0])


def _threads() -> int:
    """Return how many threads the kernels may use: torch's count, or 1 if torch is not imported, as on a client."""
    return torch.get_num_threads() if torch_is_loaded() else 1


def _count(steps: int, most: int) -> int:
    """Return how many threads are to share so much work, in ``most`` parts at most. Under two, the caller does it all."""
    count = min(steps // _LEAST, most)
    return count if count < 2 else min(count, _threads())


def in_parts(work: Callable[[int, int], None], size: int, steps: int, unit: int = 64) -> None:
    """Split ``range(size)`` into disjoint parts and call ``work(start, stop)`` on each, in up to torch's number of threads.

    Parameters
    ----------
    work : callable
        Should release the GIL, as kernels do. Its result for one part must not depend on the others.
    steps : int
        An estimate of the total work; a small job runs in the calling thread.
    unit : int
        Parts begin at multiples of this.
    """
    count = _count(steps, size // unit)
    if count < 2:
        work(0, size)
        return
    step = -(-size // (count * unit)) * unit
    parts = [(start, min(start + step, size)) for start in range(0, size, step)]
    helpers = [Thread(target=work, args=part) for part in parts[1:]]
    for thread in helpers:
        thread.start()
    work(*parts[0])
    for thread in helpers:
        thread.join()


def mapped(work: Callable[[int], T], items: range, steps: int) -> list[T]:
    """Return ``[work(i) for i in items]``, using up to torch's number of threads if the total cost ``steps`` is large."""
    if (count := _count(steps, len(items))) < 2:
        return [*map(work, items)]
    with ThreadPoolExecutor(count) as pool:
        return [*pool.map(work, items)]


def each_array(work: Callable[[str], T], arrays: Mapping[str, Any]) -> dict[str, T]:
    """Return ``work(name)`` for each of some arrays or tensors, in their order. If they are large, threads share them.

    The results should be small. Each thread allocates from a heap of its own, whose freed memory the others cannot reuse.
    """
    names = list(arrays)
    if _threads() < 2:
        return {name: work(name) for name in names}
    entries = sum(math.prod(array.shape) for array in arrays.values())
    return dict(zip(names, mapped(lambda i: work(names[i]), range(len(names)), entries), strict=True))


def streamed(work: Callable[[int, R], T], items: range, steps: int, room: Callable[[int], R]) -> Iterator[T]:
    """Like `mapped`, for large results: yield each ``work(i, room(i))``. The threads stay only a few items ahead of the reader.

    Each thread allocates from a heap of its own, whose freed memory no other can reuse. So ``room`` should allocate the memory
    of a result that lasts. The reader's thread calls it.
    """
    count = _count(steps, len(items) // _ITEMS_OF_A_THREAD)
    if count < 2:
        yield from map(work, items, map(room, items))
        return
    with ThreadPoolExecutor(count) as pool:
        begun: deque[Future[T]] = deque()
        for item in items:
            begun.append(pool.submit(work, item, room(item)))
            if len(begun) > count:
                yield begun.popleft().result()
        while begun:
            yield begun.popleft().result()
