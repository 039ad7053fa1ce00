"""The memory of a process: what the garbage collector scans, and what goes back to the system."""

from __future__ import annotations

import ctypes
import functools
import gc
import sys

_LARGE = 1 << 25
"""From so many bytes on, glibc takes new pages for a block although it has enough freed ones."""

_HUGE = 1 << 30


@functools.cache
def freeze_imports() -> None:
    """Spare later garbage collections the libraries that are loaded by now. Flower's QFedAvg collects in every round.

    Only a process of the package's own calls this, and it acts once.
    """
    gc.collect()
    gc.freeze()


def is_huge(model_bytes: int) -> bool:
    """Whether a model is so large that neither side keeps a copy in memory only to save time or traffic."""
    return model_bytes >= _HUGE


def trim_heap(needed: int) -> None:
    """Release the freed pages before work that takes so many more bytes. For little work, taking them again costs more.

    glibc keeps blocks of under 32 MiB, as most layers are, among those still in use.
    """
    if needed >= _LARGE and sys.platform == "linux":
        trim = getattr(ctypes.CDLL(None), "malloc_trim", None)  # musl has none, and needs none
        if trim is not None:
            trim(ctypes.c_size_t(0))
