"""`Stage`, the interface of one step of the defence."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Collection
from dataclasses import dataclass, field, fields
from numbers import Real
from typing import Any, ClassVar

import numpy as np
from flwr.app import Array, ArrayRecord, RecordDict

from flwr_robustcomp import wire
from flwr_robustcomp.errors import ConfigurationError, WireError, require
from flwr_robustcomp.filters.base import check_trim
from flwr_robustcomp.strategies.defence.context import RunContext
from flwr_robustcomp.strategies.defence.survivors import Survivors

__all__ = ["Stage", "tuned"]


def tuned(default: float, least: float, most: float = math.inf) -> float:
    """Declare a stage's parameter, a finite number from ``least`` to ``most``."""
    return field(default=default, metadata={"tuned": (least, most)})


def _check_tuned(name: str, value: Any, least: float, most: float) -> None:
    is_number = isinstance(value, Real) and math.isfinite(value)
    allowed = f"a finite number from {least:g}" if most == math.inf else f"in [{least:g}, {most:g}]"
    require(is_number and least <= value <= most, name, value, allowed)


@dataclass(frozen=True)
class Stage(ABC):
    """Base class for a step of the `RobustCompressed` defence, which drops updates or scales their arrays.

    A stage is an immutable dataclass whose fields are its settings. Its state between rounds is passed in and returned: by
    default a dict of NumPy arrays, which starts empty and is saved in checkpoints. The updates change their order in every
    round, so keep a node's state under ``str(node)``.

    Stages go at the end of ``filters``, which replaces the default. To extend that, give ``[*default_defence(), stage]`` to
    `RobustCompressed`, or to `configured_strategy` under the run config's key "robustcomp.strategy.filters".

    Parameters
    ----------
    trim : int or float
        How many Byzantine nodes to expect, as a count or a fraction. 0 inherits the strategy's trim.

    Attributes
    ----------
    name : str
        The name in reports and checkpoints.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.strategies import Stage
    >>> class KeepEmbedding(Stage):
    ...     name = "keep-embedding"
    ...     def __call__(self, survivors, state):
    ...         factors = np.ones_like(survivors.array_norms)
    ...         factors[:, [name.startswith("embedding") for name in survivors.array_names]] = 0
    ...         return survivors.scaled(factors, self.name), state
    """

    trim: int | float = 0
    name: ClassVar[str]
    learns: ClassVar[bool] = False  # whether it weights the nodes by a root, and so comes first
    limits_norms: ClassVar[bool] = False  # whether it clips long updates, so that reported sizes can count
    screens_lengths: ClassVar[bool] = False  # whether it drops overlong updates in the length screen's place
    reads_directions: ClassVar[bool] = False  # whether `Comparison` must run before it
    runs_last: ClassVar[bool] = False  # whether it changes the sum, and so runs last, wherever it is listed

    def __post_init__(self) -> None:
        check_trim(self.trim)
        for parameter in fields(self):
            if "tuned" in parameter.metadata:
                _check_tuned(f"{parameter.name} of {self.name!r}", getattr(self, parameter.name), *parameter.metadata["tuned"])

    @abstractmethod
    def __call__(self, survivors: Survivors, state: Any) -> tuple[Survivors, Any]:
        """Drop or scale some of a round's updates; return what remains, and the stage's state for the next round."""

    def run(self, survivors: Survivors, state: Any) -> tuple[Survivors, Any]:
        """Call the stage, and raise `ConfigurationError` unless it returns `Survivors` and a state that `save` can store."""
        result: Any = self(survivors, state)
        parts = result if isinstance(result, tuple) else (result,)
        kinds = [type(part).__name__ for part in parts]
        is_pair = len(parts) == 2 and isinstance(parts[0], Survivors)
        require(is_pair, f"result of {self.name!r}", kinds, "a pair of the Survivors and the state")
        survivors, state = parts
        if type(self).save is Stage.save:
            require(isinstance(state, dict), f"state of {self.name!r}", kinds[1], "a dict of NumPy arrays")
            for key, value in state.items():
                is_array = np.asarray(value).dtype != object
                require(is_array, f"{key!r} in the state of {self.name!r}", type(value).__name__, "a NumPy array")
        return survivors, state

    def norm_bound(self, bound: float, context: RunContext) -> float:
        """Return the most that the step can be over the longest honest update, given that ``bound`` before this stage."""
        return bound

    @property
    def record(self) -> str:
        """The name of the checkpoint record that stores the stage's state."""
        return f"robustcomp.stage.{self.name}"

    def checked(self, state: Any, **shapes: tuple[int, ...]) -> Any:
        """Validate and return a loaded state: it must be empty, or have these shapes and no negative or NaN entries."""
        actual = {name: array.shape for name, array in state.items() if (array >= 0).all()}
        require(not state or actual == shapes, f"state of {self.name!r}", actual, f"arrays from zero of the shapes {shapes}")
        return state

    def finite(self, state: Any, signed: Collection[str] = (), **shapes: tuple[int, ...]) -> Any:
        """Validate a state like `checked`, but refuse infinities, and allow negative entries in the ``signed`` arrays."""
        unsigned = {name: abs(array) if name in signed else array for name, array in state.items()}
        self.checked({name: np.where(np.isfinite(array), array, np.nan) for name, array in unsigned.items()}, **shapes)
        return state

    def save(self, state: Any) -> RecordDict:
        """Serialise the stage's state as checkpoint records."""
        if not state:
            return RecordDict()
        for key in state:
            require(isinstance(key, str), f"keys in the state of {self.name!r}", key, "strings, such as str(node)")
        arrays = ArrayRecord({key: Array(np.asarray(value)) for key, value in state.items()})
        return RecordDict({self.record: arrays})

    def load(self, records: RecordDict) -> Any:
        """Load the state that `save` wrote; return the initial state if the records contain none."""
        key = self.record
        record: Any = records.get(key, ArrayRecord())
        require(isinstance(record, ArrayRecord), repr(key), type(record).__name__, "an ArrayRecord")
        try:
            return {name: tensor.numpy() for name, tensor in wire.from_arrays(record).items()}
        except WireError as error:
            raise ConfigurationError(f"{key!r} must hold arrays that can be read: {error}") from error
