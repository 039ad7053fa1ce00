"""What the manual's tables of settings must list."""

from __future__ import annotations

from flwr_robustcomp.component import parameters_of
from flwr_robustcomp.compressors import CHOICES, COMPRESSORS
from flwr_robustcomp.strategies import Arrivals, Policy
from flwr_robustcomp.strategies.registry import STEPS, STRATEGIES, settable
from flwr_robustcomp.wire.downlink import DOWNLINKS

_FACTORIES = {**COMPRESSORS, **CHOICES, **DOWNLINKS, **STEPS, "policy": Policy, "arrivals": Arrivals}
PARAMETERS = {name: settable(name) for name in STRATEGIES} | {
    name: list(parameters_of(factory)) for name, factory in _FACTORIES.items()
}
"""The parameters that a run config can set, by the name of their component."""
