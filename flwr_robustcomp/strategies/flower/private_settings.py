"""The settings under which one node moves the mean by no more than the noise of Flower's privacy wrappers assumes.

This is an allow-list. It reads the built strategy, so it does not matter how a setting was given. A setting that is not listed
must keep its default, and so must a new one until it is shown to be safe and gets a row in docs/reference/privacy.md.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator
from typing import Any

from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp._internal.signatures import signature_of
from flwr_robustcomp.component import parameters_of
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.filters import FILTERS
from flwr_robustcomp.filters.rules import Mean
from flwr_robustcomp.strategies.flower.builtin import is_overridden
from flwr_robustcomp.strategies.server_step import Plain

__all__ = ["PRIVATE_DEFAULTS", "check_settings", "package_class"]

PRIVATE_DEFAULTS = {"filters": "norm", "length_screen": 0}
"""The settings that make the default defence a norm threshold, which keeps the guarantee."""

_FREE = {
    *signature_of(FedAvg).parameters,
    # These act before the clipping, or on the model alone.
    *("compressor", "granularity", "uncompressed", "reply", "radius", "seed"),
    # Whatever ranks the updates, one node changes the kept ones by one clipped update.
    *("trim", "norm", "norm_order", "weight_required"),
    # These decide who replies, and whether the round or the run goes on.
    *("quorum", "patience", "quarantine_after", "quarantine_rounds", "models_per_reply", "keep_best", "stop_after"),
    *("straggler_factor", "deadline", "surplus", "memory_limit", "require_download_limits", "on_round"),
    # These are checked part by part, or by `check_wrapped`.
    *("strategy", "policy", "arrivals", "downlink"),
}
"""The settings that may have any value."""

_Rule = tuple[bool, object, str]
"""Whether a setting is safe, its value, and the values that are safe."""


def package_class(strategy: object) -> type:
    """Return the nearest of this package's classes that a strategy derives from."""
    return next(cls for cls in type(strategy).__mro__ if cls.__module__.startswith("flwr_robustcomp."))


def check_settings(strategy: Any, wrapper: str, *, server_clips: bool) -> None:
    """Raise `ConfigurationError` if a setting of this package's ``strategy`` voids the guarantee of the named ``wrapper``."""
    for name, (is_safe, value, allowed) in _rules(strategy, server_clips):
        if not is_safe:
            raise ConfigurationError(f"{name} must be {allowed} to keep the privacy guarantee of {wrapper}, got {value!r}")


def _rules(strategy: Any, server_clips: bool) -> Iterator[tuple[str, _Rule]]:
    cls = package_class(strategy)
    is_known = cls.__name__ in ("RobustCompressed", "NormThreshold", "NoDefence")
    is_unchanged = not is_overridden(strategy, "aggregate", "aggregate_train")
    yield "strategy", (is_known and is_unchanged, type(strategy).__name__, "robust-compressed or norm-threshold")

    step_size = strategy.step.step_size if cls.__name__ == "RobustCompressed" else strategy.step_size
    listed: dict[str, _Rule] = {
        "step_size": (server_clips or step_size <= 1, step_size, "at most 1"),
        # A late update is packed again, which can lengthen it, and the clipping norm may have shrunk since.
        "late": (server_clips or strategy.arrivals.late == "drop", strategy.arrivals.late, '"drop"'),
    }
    if cls.__name__ == "RobustCompressed":
        listed |= _defence_rules(strategy)
    transport = strategy._server.transport
    for prefix, part, kind in (
        ("", strategy, cls),
        ("policy.", transport.policy, package_class(transport.policy)),
        ("arrivals.", transport.arrivals, package_class(transport.arrivals)),
    ):
        for name, default in _defaults(kind).items():
            if name in listed:
                yield prefix + name, listed[name]
            elif name not in _FREE:
                value = getattr(part, name)
                yield prefix + name, (value == default, value, "left out" if default is None else repr(default))


def _defence_rules(defence: Any) -> dict[str, _Rule]:
    """Return the rules for those settings of `RobustCompressed` whose built value is not the one that was given."""
    filters = [type(filter_) for filter_ in defence.filters]
    stages = [stage.name for stage in defence.defence_stages]
    names = "+".join([*(filter_.name for filter_ in defence.filters), *stages])
    is_threshold = filters in ([], [FILTERS["norm"]]) and not stages
    weighted = [node for node, site in defence.roster.sites.items() if site.trusted or site.examples]
    return {
        "roster": (not weighted, weighted, "without sizes and trust"),
        "weighting": (defence.weighting == "equal" or bool(stages), defence.weighting, '"equal"'),  # stages bring their own
        "filters": (is_threshold, names, '"norm" or "", without stages,'),
        "stages": (not stages, stages, "left out"),
        "rule": (type(defence.rule) is Mean, defence.rule.name, '"mean"'),
        "step": (type(defence.step) is Plain, defence.step, '"plain"'),
        "length_screen": (not defence.length_screen, defence.length_screen, "0"),
    }


@functools.cache
def _defaults(cls: type) -> dict[str, object]:
    return {parameter.name: parameter.default for parameter in parameters_of(cls)}
