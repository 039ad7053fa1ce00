"""`Stage`, the interface of one step of the defence, and `Defended`, the result of all steps."""

from __future__ import annotations

import copy
import functools
import math
import traceback
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from numbers import Integral, Real
from pathlib import Path
from typing import Any, ClassVar, NamedTuple, TypeVar

import numpy as np
import numpy.typing as npt
from torch import Tensor

from flwr_robustcomp.construction import ANY_CLASS, constructing, copied
from flwr_robustcomp.defence.measurements import LOG, Measurements, Notice, listed, node_label
from flwr_robustcomp.defence.round import Outcome, Round, SkippedRound
from flwr_robustcomp.defence.survivors import Excuse, ExcusedDrops, RunContext, Survivors
from flwr_robustcomp.errors import ConfigurationError, printable, require
from flwr_robustcomp.filters.base import check_trim

Number = TypeVar("Number", int, float)


def tuned(default: Number, least: float, most: float = math.inf) -> Number:
    """Declare a dataclass field as a finite number from ``least`` to ``most``. `check_tuned` enforces that."""
    return field(default=default, metadata={"tuned": (least, most)})


def check_tuned(part: Any, owner: str) -> None:
    """Raise `ConfigurationError` if a `tuned` field of the dataclass ``part`` is out of range. The message names ``owner``."""
    for parameter in fields(part):
        if "tuned" not in parameter.metadata:
            continue
        least, most = parameter.metadata["tuned"]
        value = getattr(part, parameter.name)
        is_count = parameter.type in (int, "int")
        is_number = isinstance(value, Integral if is_count else Real) and math.isfinite(value)
        if most < math.inf:
            allowed = f"in [{least:g}, {most:g}]"
        elif is_count:
            allowed = f"an integer from {least:g}"
        else:
            allowed = f"a finite number from {least:g}"
        require(is_number and least <= value <= most, f"{parameter.name} of {owner!r}", value, allowed)


Arrays = Mapping[str, Any]
"""A stage's state as a checkpoint holds it: NumPy arrays by name."""


class SteppedModel(NamedTuple):
    """The model after the strategy's step, and that step's l2 norm if it is known."""

    arrays: Mapping[str, Tensor]
    step: float | None


StepCorrection = Callable[[SteppedModel, Any], tuple[Mapping[str, Tensor], Any]]
"""(the next model, a stage's state) -> the arrays to replace in that model, and the next state."""


@dataclass(frozen=True)
class Stage(ABC):
    """Base class for a step of the `RobustCompressed` defence, which drops updates or scales their arrays.

    A stage is an immutable dataclass whose fields are its settings. Its state between rounds is passed in and returned: by
    default a dict of NumPy arrays, which starts empty and is saved in checkpoints. The updates change their order in every
    round, so keep a node's state under ``str(node)``.

    Add yours with the option ``stages`` of `RobustCompressed`, `configured_strategy` or `Aggregator`. If it raises on a few
    replies only, as many as may be Byzantine, these are dropped. Any other exception ends the run.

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
    >>> from flwr_robustcomp import Aggregator
    >>> from flwr_robustcomp.stages import Stage
    >>> class KeepEmbedding(Stage):
    ...     name = "keep-embedding"
    ...     def __call__(self, survivors, state):
    ...         factors = np.ones_like(survivors.array_norms)
    ...         factors[:, [name.startswith("embedding") for name in survivors.array_names]] = 0
    ...         return survivors.scaled(factors, self.name), state
    >>> aggregate = Aggregator(trim=1, stages={"keep-embedding": KeepEmbedding()})
    >>> aggregate(3 * [{"embedding": np.ones(1), "head": np.ones(1)}])
    {'embedding': array([0.]), 'head': array([1.])}
    """

    trim: int | float = 0
    name: ClassVar[str]
    uses_root: ClassVar[bool] = False  # whether it weights the nodes by a root, and so is listed first
    is_limit: ClassVar[bool] = False  # whether it only bounds lengths, so that an earlier stage may preview its effect
    limits_norms: ClassVar[bool] = False  # whether it clips long updates, so that reported sizes can count
    serves_any_rule: ClassVar[bool] = False  # whether it only scales arrays, so that a rule other than the mean may follow
    reads_directions: ClassVar[bool] = False  # whether the survivors' directions must be measured before it
    runs_first: ClassVar[bool] = False  # whether it runs before the length screen and the filters
    runs_last: ClassVar[bool] = False  # whether it changes the sum, and so runs last, wherever it is listed

    def __post_init__(self) -> None:
        check_trim(self.trim)
        check_tuned(self, getattr(self, "name", type(self).__name__))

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

    def for_chain(self, chain: Sequence[Stage], context: RunContext) -> Stage:
        """Return the stage to run in this one's place among ``chain``. Most stages need no such preparation."""
        return self

    def length_excuses(self, state: Any) -> Collection[Excuse]:
        """Return the excuses that the length screen accepts, given the stage's last state, or None before it has one."""
        return ()

    def named_nodes(self, state: Any) -> Collection[int]:
        """Return the nodes that the stage drops for good, given its last state. `Exclusions` limits their number."""
        return ()

    def next_buffers(self, round_: Round, survivors: Survivors, outcome: Outcome) -> Mapping[str, Tensor] | None:
        """Return the model's next buffers, or None to leave them to others. It is called just before `add_to_report`."""
        return None

    def step_correction(self, survivors: Survivors) -> StepCorrection | None:
        """Return a function that may change the model once the strategy has taken the step of the final ``survivors``."""
        return None

    def add_to_report(self, round_: Round, survivors: Survivors, outcome: Outcome, measurements: Measurements) -> Outcome:
        """Add what the stage has seen to the ``measurements``, and return the outcome with its additions.

        ``round_`` has all updates, and ``survivors`` are the final ones. The stages report in reverse order, so an earlier
        stage has the last word. The app's strategy is handed the outcome's ``sizes``; nothing else here changes the model.
        """
        return outcome

    def round_notices(self, survivors: Survivors) -> Iterable[Notice]:
        """Return the stage's lines for the log, given the final ``survivors``."""
        return ()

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

    def save(self, state: Any) -> Arrays:
        """Return the stage's state as arrays by name. Override this and `load` for a state that is no such dict."""
        return dict(state or {})

    def load(self, records: Arrays) -> Any:
        """Return the state that `save` has turned into these ``records``, or the initial state if there are none."""
        return dict(records)


_Test = Callable[[Collection[int]], bool]
"""Says whether a stage runs without an exception on the updates of these nodes."""


def guarded(stage: Stage) -> Callable[[Survivors, Any], tuple[Survivors, Any]]:
    """Return a built-in stage as it is, and a user's behind a guard against replies that make it raise."""
    if type(stage).__module__.partition(".")[0] == "flwr_robustcomp":
        return stage
    return functools.partial(_run_user_stage, stage)


def _run_user_stage(stage: Stage, survivors: Survivors, state: Any) -> tuple[Survivors, Any]:
    """Run a stage. If it raises, drop the replies that cause that; without such replies, raise too."""
    nodes = survivors.round_.nodes

    def run_on(kept: Collection[int]) -> tuple[Survivors, Any]:
        rest = survivors.without(set(nodes).difference(kept), stage.name)
        # The others may be honest. A stage that expected fewer attackers could also skip its faulty code.
        with constructing(ANY_CLASS):
            untouched_state = copy.deepcopy(state)
        return stage.run(replace(rest, budget=survivors.budget), untouched_state)

    def passes(kept: Collection[int]) -> bool:
        try:
            run_on(kept)
        except Exception:  # noqa: BLE001 - the user's code may raise anything
            return False
        return True

    try:
        return stage.run(survivors, copied(state))
    except SkippedRound:
        raise
    except Exception as error:
        culprits = _culprits(nodes, survivors.expected(stage.trim), passes)
        if not culprits or survivors.trusted_nodes.intersection(culprits):
            failure = f"The stage {stage.name!r} failed in round {survivors.round_.number}"
            if isinstance(error, ConfigurationError):  # a server would take it for a round with too few replies
                raise RuntimeError(f"{failure}: {error}") from error
            error.add_note(f"{failure}.")
            raise
        _log(error, stage, survivors.round_, culprits)
    rest, state = run_on(set(nodes).difference(culprits))
    excused = rest.note(ExcusedDrops) or ExcusedDrops()
    return rest.with_note(excused.including(culprits)), state


def _culprits(nodes: Sequence[int], attackers: int, passes: _Test) -> list[int]:
    """Return up to ``attackers`` nodes without which a stage passes; none if so few replies do not explain its failure."""
    if not attackers:
        return []
    # One of t + 1 groups has no attacker. A stage that needs larger groups can still pass without one of them.
    groups = [nodes[start :: attackers + 1] for start in range(attackers + 1)]
    complements = ([node for node in nodes if node not in group] for group in groups)
    sound = next(filter(passes, groups), None) or next(filter(passes, complements), None)
    if sound is None:
        return []

    kept = list(sound)
    culprits: list[int] = []
    untried = [[node for node in nodes if node not in sound]]
    while untried and len(culprits) <= attackers:
        group = untried.pop()
        if passes(kept + group):
            kept += group
        elif len(group) == 1:
            culprits += group
        else:
            untried += [group[::2], group[1::2]]
    count = len(culprits)
    if not 0 < count <= attackers:
        return []
    # If leaving out as many others helps too, the cause is the number of updates.
    any_would_do = passes(culprits + kept[count:]) and passes(culprits + kept[:-count])
    return [] if any_would_do else culprits


def _log(error: Exception, stage: Stage, round_: Round, culprits: Sequence[int]) -> None:
    frame = traceback.extract_tb(error.__traceback__, limit=3)[-1]  # below `_run_user_stage` and `Stage.run`
    LOG.warning(
        "\t> round %d: the stage %r drops the nodes %s, on whose updates it raised %s at %s:%s",
        round_.number,
        stage.name,
        listed([node_label(node, round_.labels) for node in sorted(culprits)]),
        printable(f"{type(error).__name__}: {error}", 200),
        Path(frame.filename).name,
        frame.lineno,
    )


def ids_to_bytes(nodes: Iterable[int]) -> npt.NDArray[np.uint8]:
    """Return m node ids as a checkpoint stores them, shape (m, 8)."""
    return np.array([*nodes], "<u8")[:, None].view(np.uint8)


def ids_from_bytes(stored: npt.NDArray[np.uint8]) -> list[int]:
    """Return the node ids that `ids_to_bytes` stored."""
    return [int(node) for node in stored.astype(np.uint8).view("<u8").ravel()]


States = Mapping[str, Any]
"""The stages' states by name. A stage without an entry starts anew."""

Correction = Callable[[SteppedModel, States], tuple[Mapping[str, Tensor], States]]
"""(the model after the strategy's step, the stages' states) -> the arrays to replace in it, and the next states."""


@dataclass(frozen=True)
class Defended:
    """A round's step, the next states, and the measurements. The ``states`` count even if the round has no step."""

    outcome: Outcome | SkippedRound | ConfigurationError  # the step, or why there is none
    states: States
    measurements: Measurements = field(default_factory=Measurements)
    correct: Correction | None = None  # None if no stage changes the model after the step
