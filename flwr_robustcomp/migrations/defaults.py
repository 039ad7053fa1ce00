"""Default settings of versions 0.1.0 and 0.2.0, for reading their run records and checkpoints, which did not store them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal

__all__ = ["Release", "with_former_defaults"]

Release = Literal["0.1.0", "0.2.0"]

_FIRST: dict[str, dict[str, Any]] = {
    "byzfl": {"length_screen": 0, "seed": 0},
    "l1-sign": {"plus_zero": True},
    "qsgd": {"levels": 16, "contraction": True, "bucket": 0},
    "random-k": {"legacy_draws": True},
    "robust-compressed": {"trim": 0, "filters": "spectral", "length_screen": 0, "seed": 0},
    "sign": {"plus_zero": True},
    "tern-grad": {"contraction": True, "bucket": 0},
}
_SCREENED = ("robust-compressed", "byz-ef21", "fed-nl", "node-momentum")
_BRANCHES = ("matrices", "vectors", "large", "small", "matching", "others")


def with_former_defaults(settings: Mapping[str, Any], release: Release) -> dict[str, Any]:
    """Return the compressor and strategy settings of a scenario or run config, with an earlier release's defaults filled in."""
    rooted = bool(settings.get("root_samples"))
    return {
        field: _component(settings[field], release, rooted=rooted) for field in ("compressor", "strategy") if field in settings
    }


def _component(written: Any, release: Release, *, rooted: bool = False) -> dict[str, Any]:
    table = dict(written) if isinstance(written, Mapping) else {"name": written}
    name = str(table.get("name"))
    nested = ("values", "vectors") if release == "0.1.0" else _BRANCHES
    table |= {key: _component(table[key], release) for key in nested if key in table}
    if release == "0.1.0":
        return _FIRST.get(name, {}) | table
    if name == "drive" and table.get("rotate", True):
        return {"name": "non-zeros", "values": table}
    if name in _SCREENED and not rooted:
        table = {"filters": "loose-clipping+directions+spectral"} | table
    if name in _SCREENED and table.get("trim") in (0, "byzantine"):
        return {"length_screen": 5} | table
    return table
