"""A promise that an interface makes, and the search for an input that breaks it."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

import numpy as np
import torch
from hypothesis import strategies as st
from hypothesis.extra import numpy as npst
from torch import Tensor

from flwr_robustcomp.compressors import DTYPES
from flwr_robustcomp.errors import require
from flwr_robustcomp.randomness import generator

__all__ = ["BrokenPromise", "Promise", "dtypes", "gaussian", "hold", "hold_all", "promise", "rng", "tolerance", "vectors"]

try:
    from hypothesis import HealthCheck, Phase, given, settings
    from hypothesis.strategies import SearchStrategy
except ModuleNotFoundError as error:
    raise ModuleNotFoundError("flwr_robustcomp.testing needs Hypothesis, the extra testing: pip install hypothesis") from error


T = TypeVar("T")

_SETTINGS = settings(
    database=None,
    deadline=None,
    derandomize=True,
    report_multiple_bugs=False,
    phases=[Phase.generate, Phase.shrink],  # explaining takes a minute and more
    suppress_health_check=list(HealthCheck),
)


class BrokenPromise(AssertionError):
    """A part does not keep a promise of its interface; the message has the smallest input that was found."""


def hold(condition: bool, otherwise: str) -> None:
    """Raise `AssertionError` with what is the case instead, unless a condition holds."""
    if not condition:
        raise AssertionError(otherwise)


@dataclass(frozen=True)
class Promise(Generic[T]):
    """One promise of an interface.

    Attributes
    ----------
    name : str
        A short one, by which it can be left out.
    words : str
        What is promised.
    check : callable
        ``check(part, **inputs)`` raises where the promise is broken.
    inputs : dict of str to SearchStrategy
        What to search.
    concerns : callable
        Whether a part makes this promise.
    """

    name: str
    words: str
    check: Callable[..., None]
    inputs: dict[str, SearchStrategy[Any]]
    concerns: Callable[[T], bool]

    def search(self, part: T, examples: int = 50) -> None:
        """Try so many inputs; raise `BrokenPromise` with the smallest that breaks the promise."""
        if not self.concerns(part):
            return
        last: dict[str, Any] = {}

        @settings(_SETTINGS, max_examples=examples)
        @given(**self.inputs)
        def attempt(**inputs: Any) -> None:
            last.update(inputs)
            self.check(part, **inputs)

        try:
            attempt()
        except Exception as error:  # whatever a part raises; Hypothesis has tried the smallest example last
            failure = str(error) if isinstance(error, AssertionError) else f"{type(error).__name__}: {error}"
            example = ", ".join(f"{name} = {value!r}" for name, value in last.items())
            name = type(part).__name__ if type(part).__repr__ is object.__repr__ else repr(part)
            raise BrokenPromise(f"{name}: {self.words}\n  but {failure}\n  smallest example: {example}") from error


def promise(
    words: str, concerns: Callable[[Any], bool] = lambda part: True, **inputs: SearchStrategy[Any]
) -> Callable[[Callable[..., None]], Promise[Any]]:
    """Make a `Promise` of the function that checks it; its name is the function's, without the underscore."""
    return lambda check: Promise(check.__name__.lstrip("_"), words, check, inputs, concerns)


def hold_all(promises: Iterable[Promise[T]], part: T, besides: Collection[str], examples: int) -> None:
    """Hold a part to all promises but those that are named."""
    require(not isinstance(part, type), "part", part, f"an object, such as {getattr(part, '__name__', part)}()")
    known = {claim.name: claim for claim in promises}
    for name in besides:
        require(name in known, "besides", name, f"among {', '.join(known)}")
    for name, value in known.items():
        if name not in besides:
            value.search(part, examples)


dtypes = st.sampled_from(list(DTYPES.values()))
"""Those that a model can have."""


def rng(seed: int = 0) -> np.random.Generator:
    """Return a generator for one example."""
    return generator(seed, "testing")


def gaussian(d: int, dtype: torch.dtype = torch.float32, seed: int = 0, *, heavy: bool = False) -> Tensor:
    """Return independent normal numbers, shape (d,); heavy tails are their fifth powers."""
    x = torch.from_numpy(rng(seed).standard_normal(d))
    return (x**5 if heavy else x).to(dtype)


def vectors(max_size: int = 40) -> st.SearchStrategy[Tensor]:
    """Finite vectors of any dtype, moderate in size so that float16 holds their norms."""
    arrays = npst.arrays(np.float64, st.integers(1, max_size), elements=st.floats(-100, 100, width=16))
    return st.builds(lambda a, dtype: torch.from_numpy(a.copy()).to(dtype), arrays, dtypes)


def tolerance(dtype: torch.dtype) -> float:
    """Return a relative error that rounding alone can make."""
    return 4 * torch.finfo(dtype).eps
