"""Support for resuming an earlier release's checkpoint, so that the run keeps aggregating as that release did.

Up to 0.3.0, `configured_strategy` replaced the optimiser of FedAdam and the like by this package's own, whose moments are in
the checkpoint. 0.2.0 also replaced rules such as Krum by a mean of the filtered updates. A resumed run keeps these
replacements.
"""

from __future__ import annotations

import contextlib
import pkgutil
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from flwr.app import ConfigRecord, RecordDict

from flwr_robustcomp.flower import LOG

__all__ = ["as_released", "combining_record"]

_RECORD = "robustcomp.combining"
_CHOSEN = ("trim", "filters", "defence_stages", "length_screen", "step")
"""The attributes of a robust strategy that may be overridden to make a resumed run aggregate as its original release did."""


def _ours(path: str) -> Any:
    return pkgutil.resolve_name(f"flwr_robustcomp.{path}")


def combining_record(protected: Any) -> dict[str, ConfigRecord]:
    """Return a checkpoint record that says whether the strategy wrapper ``protected`` aggregates as version 0.2.0 did.

    That version averaged the filtered updates instead of applying the wrapped Flower strategy's robust rule.
    """
    return {_RECORD: ConfigRecord({"former_mean": bool(vars(protected).get("_former_mean"))})}


def _snapshot(protected: Any) -> tuple[dict[str, Any], bool, bool]:
    chosen = {name: value for name, value in vars(protected.defence).items() if name in _CHOSEN}
    if hasattr(protected.defence, "_built"):
        chosen["_auto_screen"] = protected.defence._built.auto_screen
    return chosen, protected._host.replaced, bool(vars(protected).get("_former_mean"))


def _put_back(protected: Any, snapshot: tuple[dict[str, Any], bool, bool]) -> None:
    chosen, protected._host.replaced, vars(protected)["_former_mean"] = snapshot
    held = vars(protected.defence)
    held.update(chosen)
    if "_auto_screen" in held:
        held["_built"] = replace(held["_built"], auto_screen=held.pop("_auto_screen"))


def _had_the_mean(protected: Any, state: RecordDict) -> bool:
    """Whether the checkpointed run averaged its updates, as 0.2.0 did, instead of applying the app's rule, such as Krum.

    If ``state`` does not say, that is inferred from the absence of records that 0.3.0 writes.
    """
    if isinstance(record := state.get(_RECORD), ConfigRecord):
        return record.get("former_mean") is True
    defence = protected.defence
    lacks_offer = defence.packing.fallback is not defence.packing and "robustcomp.offers" not in state
    lacks_agreement = "robustcomp.agreement" not in state and (bool(getattr(defence, "defence_stages", ())) or lacks_offer)
    return lacks_agreement and _ours("settings.configured_strategy:is_stock_rule")(protected.strategy) is True


@contextlib.contextmanager
def as_released(protected: Any, state: RecordDict, *, keep: bool) -> Iterator[None]:
    """Make the strategy wrapper ``protected`` aggregate like the release under which the checkpointed run (``state``) began.

    The change is undone on exit, unless the block succeeds and ``keep`` is set.
    """
    defence, host, before = protected.defence, protected._host, _snapshot(protected)
    _put_back(protected, configured := vars(protected).get("_as_configured", before))
    robust = isinstance(defence, _ours("strategies:RobustCompressed"))
    optimiser = _ours("settings.configured_strategy:optimiser_of")(protected.strategy)
    if former_step := optimiser and robust and not host.replaced and len(state.get(defence.state_record, ())) > 0:
        defence.step, host.replaced = optimiser, True
    if former_mean := not host.replaced and _had_the_mean(protected, state):
        host.replaced = vars(protected)["_former_mean"] = True
        if robust:
            given = {name: value for name, value in vars(protected).get("_params", {}).items() if name in _CHOSEN}
            options = {"filters": _ours("strategies.robust_compressed:RECIPE")} | given
            former = _ours("strategies:RobustCompressed")(compressor=defence.packing, **options)
            vars(defence).update({name: getattr(former, name) for name in _CHOSEN if name != "step"})
            defence._built = replace(defence._built, auto_screen=former._built.auto_screen)
    try:
        yield
    except BaseException:
        _put_back(protected, before)
        raise
    if not keep:
        _put_back(protected, before)
    elif former_step or former_mean:
        vars(protected)["_as_configured"] = configured
        replacement = "our own server step" if former_step else "the filtered mean"
        LOG.warning(
            "The checkpoint's run began with %s in place of %s's, and goes on with it", replacement, type(host.core).__name__
        )
    else:
        vars(protected).pop("_as_configured", None)
