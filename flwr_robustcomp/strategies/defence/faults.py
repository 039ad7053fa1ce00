"""Runs a user's stage so that its own fault ends the run, and a reply's fault only drops that reply."""

from __future__ import annotations

import copy
import traceback
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from itertools import compress
from pathlib import Path
from typing import Any

from flwr_robustcomp.construction import ANY_CLASS, constructing, copied
from flwr_robustcomp.errors import ConfigurationError, printable
from flwr_robustcomp.strategies.core.round import Round, SkippedRound
from flwr_robustcomp.strategies.defence.notes import ExcusedDrops
from flwr_robustcomp.strategies.defence.stage import Stage
from flwr_robustcomp.strategies.defence.survivors import Survivors
from flwr_robustcomp.strategies.flower.builtin import is_user_code
from flwr_robustcomp.strategies.report import listed, node_label
from flwr_robustcomp.wire.flower import LOG

__all__ = ["run_stage"]

_Test = Callable[[Collection[int]], bool]
"""Says whether a stage runs without an exception on the updates of these nodes."""


def run_stage(stage: Stage, survivors: Survivors, state: Any) -> tuple[Survivors, Any]:
    """Run a stage. If it is the user's and raises, drop the replies that cause that; without such replies, raise too."""
    if not is_user_code(stage):
        return stage.run(survivors, state)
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
        if not culprits or _trusted(survivors).intersection(culprits):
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


def _trusted(survivors: Survivors) -> set[int]:
    weights = survivors.updates.weights
    return set() if weights is None else set(compress(survivors.round_.nodes, weights.trusted))


def _log(error: Exception, stage: Stage, round_: Round, culprits: Sequence[int]) -> None:
    frame = traceback.extract_tb(error.__traceback__, limit=3)[-1]  # below `run_stage` and `Stage.run`
    LOG.warning(
        "\t> round %d: the stage %r drops the nodes %s, on whose updates it raised %s at %s:%s",
        round_.number,
        stage.name,
        listed([node_label(node, round_.labels) for node in sorted(culprits)]),
        printable(f"{type(error).__name__}: {error}", 200),
        Path(frame.filename).name,
        frame.lineno,
    )
