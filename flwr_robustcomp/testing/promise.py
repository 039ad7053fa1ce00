"""The `Promise` class, a property that an interface guarantees, and the Hypothesis search for counterexamples."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

import numpy as np
import torch
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as npst
from hypothesis.strategies import SearchStrategy
from torch import Tensor

from flwr_robustcomp.compressors.payload import DTYPES
from flwr_robustcomp.errors import require
from flwr_robustcomp.randomness import generator

T = TypeVar("T")

_SETTINGS = settings(
    database=None,
    deadline=None,
    derandomize=True,
    report_multiple_bugs=False,
    phases=[Phase.generate, Phase.shrink],  # the explain phase takes over a minute
    suppress_health_check=list(HealthCheck),
)


class BrokenPromise(AssertionError):
    """A component violates a property of its interface; the message includes the smallest failing input found."""


def hold(condition: bool, otherwise: str) -> None:
    """Raise `AssertionError` with the message ``otherwise`` unless the condition holds."""
    if not condition:
        raise AssertionError(otherwise)


@dataclass(frozen=True)
class Promise(Generic[T]):
    """One property that an interface guarantees, with the test that checks it.

    Attributes
    ----------
    name, words : str
        A short name, by which ``besides`` skips the check, and a description of the property.
    check : callable
        ``check(part, **inputs)`` raises if the component ``part`` violates the property.
    inputs : dict of str to SearchStrategy
        The Hypothesis strategy for each input of ``check``.
    concerns : callable
        Returns whether the property applies to a component.
    """

    name: str
    words: str
    check: Callable[..., None]
    inputs: dict[str, SearchStrategy[Any]]
    concerns: Callable[[T], bool]

    def search(self, part: T, examples: int = 50) -> None:
        """Test a component on ``examples`` generated inputs; raise `BrokenPromise` with the smallest that fails."""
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
    """Return a decorator that turns a check function into a `Promise`, a property-based test named after the function.

    ``words`` describes the property, ``concerns`` says whether it applies to a component, and ``inputs`` generate the check's
    arguments. The name loses its leading underscore.
    """
    return lambda check: Promise(check.__name__.lstrip("_"), words, check, inputs, concerns)


def hold_all(promises: Iterable[Promise[T]], part: T, besides: Collection[str], examples: int) -> None:
    """Run the property-based checks, except those named in ``besides``, on the component ``part`` with ``examples`` inputs."""
    require(not isinstance(part, type), "part", part, f"an object, such as {getattr(part, '__name__', part)}()")
    known = {claim.name: claim for claim in promises}
    for name in besides:
        require(name in known, "besides", name, f"among {', '.join(known)}")
    for name, value in known.items():
        if name not in besides:
            value.search(part, examples)


dtypes = st.sampled_from(list(DTYPES.values()))
"""Hypothesis strategy for the floating-point dtypes that a model can have."""


def rng(seed: int = 0) -> np.random.Generator:
    """Return a seeded random generator for a test example."""
    return generator(seed, "testing")


def gaussian(d: int, dtype: torch.dtype = torch.float32, seed: int = 0, *, heavy: bool = False) -> Tensor:
    """Return d independent standard normal values; with ``heavy``, their fifth powers, which are heavy-tailed."""
    x = torch.from_numpy(rng(seed).standard_normal(d))
    return (x**5 if heavy else x).to(dtype)


def vectors(max_size: int = 40) -> st.SearchStrategy[Tensor]:
    """Return a Hypothesis strategy for finite vectors of any model dtype, small enough that their norms fit float16."""
    arrays = npst.arrays(np.float64, st.integers(1, max_size), elements=st.floats(-100, 100, width=16))
    return st.builds(lambda a, dtype: torch.from_numpy(a.copy()).to(dtype), arrays, dtypes)


def tolerance(dtype: torch.dtype) -> float:
    """Return the relative tolerance for rounding errors in a dtype: four machine epsilons."""
    return 4 * torch.finfo(dtype).eps
