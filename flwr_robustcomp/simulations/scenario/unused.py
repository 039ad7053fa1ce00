"""Settings and overrides that have no effect on any run."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

from flwr_robustcomp.component import flatten
from flwr_robustcomp.errors import ConfigurationError, printable
from flwr_robustcomp.simulations.scenario.scenario import Scenario

_DEFAULTS = {"training": "gradient", "model": "mlp", "partition": "iid"}
_SECOND_ORDER = {"damping": ("training", ["newton"]), "smoothness": ("training", ["cubic"])}
_CONDITIONS = {
    "classification": {
        **_SECOND_ORDER,
        **dict.fromkeys(
            ("epochs", "learning_rate", "momentum", "weight_decay", "learning_rate_decay"), ("training", ["local"])
        ),
        "batch_size": ("training", ["local", "minibatch"]),
        "products": ("training", ["newton", "cubic"]),
        "hidden": ("model", ["mlp"]),
        "width": ("model", ["batch-norm-cnn", "cnn", "resnet", "transformer"]),
        "blocks": ("model", ["resnet"]),
        "alpha": ("partition", ["dirichlet"]),
        "shards": ("partition", ["shards"]),
    },
    **dict.fromkeys(("ill-conditioned", "logistic-regression", "phase-retrieval"), _SECOND_ORDER),
}
"""Problem parameters that only matter in some setups: {problem: {parameter: (controlling parameter, its required values)}}."""


def unused_settings(scenarios: Iterable[Scenario]) -> list[str]:
    """Return a warning for each explicit setting that has no effect in any of the scenarios."""
    used: dict[str, bool] = {}
    for scenario in scenarios:
        for setting, condition, holds in _conditional_settings(scenario):
            line = f"{setting} has no effect unless {condition}"
            used[line] = used.get(line, False) or holds
    return [line for line, ever in used.items() if not ever]


def is_idle(scenario: Scenario, key: str) -> bool:
    """Whether a scenario's dotted field has no effect in it."""
    return any(setting == key and not holds for setting, _, holds in _conditional_settings(scenario))


def begins_too_late(scenario: Scenario) -> bool:
    """Whether a scenario's attack begins after its last round."""
    start = scenario.attack.params.get("start", 1)
    return isinstance(start, int) and start > scenario.rounds


def _conditional_settings(scenario: Scenario) -> Iterator[tuple[str, str, bool]]:
    """Yield (setting, condition in words, whether it holds) for each setting that only has an effect under a condition."""
    if "attack" in scenario.model_fields_set:
        attack, start = f"attack {scenario.attack.name!r}", scenario.attack.params.get("start", 1)
        yield attack, "byzantine is at least 1", scenario.byzantine > 0
        yield attack, f"rounds is at least attack.start = {start}", not begins_too_late(scenario)
        parts = scenario.attack.params.get("parts")
        if isinstance(parts, int):
            yield f"the last of attack.parts = {parts}", f"byzantine is at least {parts}", scenario.byzantine >= parts
    if scenario.expected_attackers:
        yield "expected_attackers", "the rule's trim follows the number of attackers", scenario.tells_of_attackers
    if scenario.root_epochs != 1:
        yield "root_epochs", "root_samples is at least 1", scenario.root_samples > 0
    if scenario.asynchronous:
        yield "asynchronous", "node_seconds or node_mbit is set", scenario.is_timed
    for name in sorted(scenario.arrivals) if scenario.app is None else ():
        yield f"arrivals.{name}", "node_seconds or node_mbit is set", scenario.is_timed
    params = _DEFAULTS | scenario.problem.params
    for name, (switch, values) in _CONDITIONS.get(scenario.problem.name, {}).items():
        if name in params:
            yield f"problem.{name}", f"problem.{switch} is {' or '.join(map(repr, values))}", params[switch] in values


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
