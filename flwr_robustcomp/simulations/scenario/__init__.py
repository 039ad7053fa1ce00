"""Scenarios: the declarative configuration of a simulated run.

`scenario` parses and validates the fields without building anything. `suite` describes a comparison of many scenarios. `setup`
builds the components, and its `check_components` rejects invalid or incompatible ones. Builds on `attacks` and `problems`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from flwr_robustcomp._internal.lazy import lazy_exports

if TYPE_CHECKING:
    from flwr_robustcomp.simulations.scenario.scenario import RunConfig, Scenario, load_toml
else:
    __getattr__, __dir__ = lazy_exports(__name__)

__all__ = ["RunConfig", "Scenario", "load_toml"]
