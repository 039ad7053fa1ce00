"""An app's ``robustcomp`` table as the fields of a scenario."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from flwr_robustcomp.clients.mods.configured import TABLE, ClientSettings
from flwr_robustcomp.component import flatten
from flwr_robustcomp.errors import require
from flwr_robustcomp.simulations.scenario.baselines import as_in_an_app

__all__ = ["default_transport", "with_app_table"]

_OF_THE_APPS_CODE = ("reply", "key", "partial", "uncompressed")


def with_app_table(fields: Any) -> Any:
    """Replace the table ``robustcomp`` in a scenario's raw fields by the fields that mean the same, with an app's defaults.

    Anything else is returned as it is. Nothing is imported or built.

    Examples
    --------
    >>> from flwr_robustcomp.simulations.scenario.app_table import with_app_table
    >>> with_app_table({"nodes": 10, "robustcomp": {"bits": 1}})["downlink"]
    {'name': 'auto', 'bits': 1}
    """
    if not isinstance(fields, Mapping) or TABLE not in fields:
        return fields
    others = dict(fields)
    from_table = _fields_of(ClientSettings.from_run_config(flatten({TABLE: others.pop(TABLE)})))
    for field in from_table:
        require(field not in others, field, others.get(field), f"written as {TABLE}.{field} beside the table {TABLE}")
    return others | from_table


def default_transport() -> dict[str, Any]:
    """Return the fields of a scenario that compress as an app does by default."""
    fields = _fields_of(ClientSettings())
    return {field: fields[field] for field in ("compressor", "downlink", "error_feedback")}


def _fields_of(settings: ClientSettings) -> dict[str, Any]:
    for name in _OF_THE_APPS_CODE:
        value = getattr(settings, name)
        is_default = value == ClientSettings.model_fields[name].default
        require(is_default, f"{TABLE}.{name}", value, "left out of a scenario, because it describes an app's own replies")
    downlink = settings.downlink.model_dump()
    if settings.downlink.name == "auto" and settings.whole_bits is not None:
        downlink.setdefault("bits", settings.whole_bits)
    return {
        "compressor": settings.chosen_compressor.model_dump(),
        "error_feedback": "auto" if settings.chosen_feedback is None else settings.chosen_feedback,
        "granularity": settings.granularity,
        "downlink": downlink,
        "strategy": as_in_an_app(settings.strategy).model_dump(),
        "step": "plain" if settings.step is None else settings.step.model_dump(),
        "policy": settings.policy,
        "arrivals": settings.arrivals,
    }
