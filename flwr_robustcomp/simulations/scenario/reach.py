"""The check that each override on the command line reaches a run."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from flwr_robustcomp.component import flatten
from flwr_robustcomp.errors import ConfigurationError, printable
from flwr_robustcomp.simulations.scenario.scenario import Scenario
from flwr_robustcomp.simulations.scenario.unused import is_idle, unused_settings

__all__ = ["Runs", "check_reach"]

Runs = Sequence[tuple[str, Scenario]]
"""What a file runs: each scenario, after the name under which its results are shown."""


def check_reach(changes: Mapping[str, Any], runs_with: Callable[[Mapping[str, Any]], Runs]) -> None:
    """Raise `ConfigurationError` for an override that no run depends on. ``runs_with`` reads the file with any overrides.

    An override may repeat the value that the runs have anyway, as one in a loop over values does, if another value would count.
    """
    runs = runs_with(changes) if changes else ()
    for key in changes:
        try:
            others = runs_with({name: value for name, value in changes.items() if name != key})
            if others == runs:
                others = runs_with({**changes, key: _unlike(changes[key])})
        except ConfigurationError:  # so the value is read
            continue
        if others == runs:
            why = "every strategy has its own value, by itself or in its table robustcomp, or a later --set replaces it"
        elif len(others) == len(runs) and all(map(_act_alike, runs, others)):
            why = "; ".join(unused_settings(scenario for _, scenario in runs)) or "no run uses it"
        else:
            continue
        raise ConfigurationError(f"--set {printable(key, 80)} changes no run: {why}")


def _unlike(value: Any) -> Any:
    """Return a value that no setting has. It is a list where one is expected, since only a run that reads it may fail."""
    return ["\0"] if isinstance(value, list) else "\0"


def _act_alike(first: tuple[str, Scenario], second: tuple[str, Scenario]) -> bool:
    """Whether two runs differ only in fields that have no effect."""
    (name, scenario), (other_name, other) = first, second
    ours, theirs = flatten(scenario.model_dump()), flatten(other.model_dump())
    keys = {key for key in ours | theirs if ours.get(key) != theirs.get(key)}
    if not scenario.byzantine:
        keys = {key for key in keys if key.partition(".")[0] not in ("attack", "adversary")}
    return name == other_name and all(is_idle(scenario, key) or is_idle(other, key) for key in keys)
