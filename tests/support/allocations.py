"""What a call allocates, counted where numpy and Python allocate and where torch does.

The two peaks need not come at the same time: their sum is an upper bound of what is held at once. Counts, and not resident
memory: they are the same on every run.
"""

from __future__ import annotations

import gc
import tracemalloc
from collections.abc import Callable

import numpy as np
from torch.profiler import ProfilerActivity, profile


def allocated(call: Callable[[], object]) -> int:
    """Return the peak of numpy's and Python's allocations plus the peak of torch's while something is called."""
    gc.collect()
    with profile(activities=[ProfilerActivity.CPU], profile_memory=True) as profiled:
        tracemalloc.start()
        try:
            call()
            peak = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
    assert profiled.profiler is not None and profiled.profiler.kineto_results is not None
    events = [event for event in profiled.profiler.kineto_results.events() if event.name() == "[memory]"]
    changes = [event.nbytes() for event in sorted(events, key=lambda event: event.start_ns())]
    return peak + int(np.cumsum([0, *changes]).max())
