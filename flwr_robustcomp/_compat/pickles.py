"""Upgrades for objects pickled by earlier releases: missing attributes get values that preserve the old behaviour.

The import hook in `moved` installs them with `prepare`. Copies of current objects also pass through the upgrades, unchanged.
"""

from __future__ import annotations

import pkgutil
from collections.abc import Callable
from types import ModuleType
from typing import Any

__all__ = ["PLACEHOLDERS", "UPGRADES", "Account", "CatchUpStep", "ComparisonState", "Discarded", "ResponsePasts", "prepare"]

_Upgrade = Callable[[Any], None]
"""A function that adds the missing attributes to a freshly unpickled object."""


class Account:
    """Placeholder that old pickles load in place of a removed class; it keeps the attributes so that they can be migrated."""


class Discarded:
    """Placeholder that old pickles load in place of a removed class whose state is no longer needed; it drops that state."""

    def __setstate__(self, state: object) -> None:
        pass


class ComparisonState:
    """Placeholder that old pickles call to make the state of `Comparison`, which divided the known nodes into two kinds."""

    def __new__(cls, *fields: Any) -> Any:
        """Return today's state. Each release up to 0.8.0 has added fields at the end."""
        names = ("spread", "last", "agreements", "typical", "atypical", "consistency", "settled")
        values = dict(zip(names, fields, strict=False))
        last_nodes = values["last"].nodes if values["last"] else ()
        known = frozenset(last_nodes).union(values.get("typical", ()), values.pop("atypical", None) or ())
        return pkgutil.resolve_name("flwr_robustcomp.strategies.defence.comparison:_Memory")(known=known, **values)


class ResponsePasts:
    """Placeholder that pickles of 0.9.0 call to make the nodes' pasts in the state of `Response`."""

    def __new__(cls, nodes: Any, replies: Any, debts: Any, *fields: Any) -> Any:
        """Return today's pasts, in which each node's last response is zero."""
        pasts = pkgutil.resolve_name("flwr_robustcomp.strategies.defence.response:_NodePasts")
        return pasts(nodes, replies, debts, *fields, responses=0 * debts)


class CatchUpStep:
    """Placeholder that old pickles call to make the last step of `CatchUp`, which was a whole vector."""

    def __new__(cls, vector: Any, *fields: Any) -> Any:
        """Return today's step, with the vector as its only array."""
        by_array = pkgutil.resolve_name("flwr_robustcomp.strategies.core.next_model:SumByArray").of(vector, (vector.shape,))
        return pkgutil.resolve_name("flwr_robustcomp.strategies.defence.catch_up:_Step")(by_array, *fields)


def _later(name: str) -> _Upgrade:
    """Return a function of `old_attributes`, which is imported only once something is unpickled."""
    return lambda target: pkgutil.resolve_name(f"flwr_robustcomp._compat.old_attributes:{name}")(target)


def _adding(**values: object) -> _Upgrade:
    """Return a function that sets these attributes on an unpickled object if missing. The values are shared: use immutables."""
    return lambda target: target.__dict__.update(values | target.__dict__)


UPGRADES: dict[str, dict[str, _Upgrade]] = {
    "checkpoints.checkpointed": {"Checkpointed": _later("checkpointed")},
    "clients.exchange": {"TrainingMod": _adding(key=None)},
    "clients.mods.compression": {"CompressionMod": _later("compression_mod")},
    "clients.mods.configured": {"ClientSettings": _later("settings")},
    "clients.mods.momentum": {"ClientMomentum": _adding(double=False)},
    "clients.mods.page": {"PAGE": _adding(rewind=True, _warned=False)},
    "compressors.payload": {"Payload": _later("default_fields")},
    "compressors.qsgd": {"QSGD": _adding(bucket=None)},
    "compressors.random_k": {"RandomK": _later("random_k")},
    "compressors.sign": {"L1Sign": _adding(plus_zero=True), "Sign": _adding(plus_zero=True)},
    "compressors.tern_grad": {"TernGrad": _adding(bucket=None)},
    "downlink.replica": {"Replica": _later("replica")},
    "filters.spectral": {"Spectral": _later("spectral")},
    "packing.layout": {"Slot": _later("default_fields")},
    "records.schema": {"CellLine": _later("default_settings")},
    "simulations.comparison.compare": {"Finding": _later("default_fields")},
    "simulations.problems.classification": {"Classification": _later("classification")},
    "simulations.report.section": {"Section": _later("default_fields")},
    "simulations.scenario.flower_app": {"FlowerApp": _later("default_settings")},
    "simulations.scenario.scenario": {"Scenario": _later("default_settings")},
    "simulations.scenario.suite": {"Suite": _later("default_settings"), "SuiteStrategy": _later("default_settings")},
    "strategies.base": {"CompressedStrategy": _later("compressed_strategy")},
    "strategies.bits.rate": {"BitRate": _later("bit_rate")},
    "strategies.decompressed": {"Decompressed": _later("decompressed")},
    "strategies.defence.catch_up": {"CatchUp": _adding(cancelling=100.0)},
    "strategies.downlink.nodes": {"Nodes": _later("nodes")},
    "strategies.downlink.outgoing": {"Outgoing": _adding(paused=False)},
    "strategies.nodes.diagnostics": {"NodeWatch": _later("node_watch")},
    "strategies.nodes.history": {"RunHistory": _later("history")},
    "strategies.nodes.ledger": {"Ledger": _later("ledger")},
    "strategies.old_api.decompressed_fit": {"DecompressedFit": _later("decompressed_fit")},
    "strategies.old_api.protected_fit": {"ProtectedFit": _later("protected")},
    "strategies.server.packed_strategy": {"PackedStrategy": _later("packed_strategy")},
    "strategies.server.server": {"Server": _later("server")},
    "strategies.protected": {"Protected": _later("protected")},
    "strategies.replies.common": {"Update": _later("default_fields")},
    "strategies.replies.evaluation": {"EvaluationReceiver": _later("evaluation_receiver")},
    "strategies.replies.receiver": {"UpdateReceiver": _adding(_checked=None, _statistics_checked=False)},
    "strategies.report": dict.fromkeys(("Rejection", "RoundReport", "Verdict"), _later("default_fields")),
    "strategies.robust_compressed": {"RobustCompressed": _later("robust_compressed")},
}
"""The functions that add missing attributes to old pickles, by module and class name. Those of base classes run first."""

PLACEHOLDERS: dict[str, dict[str, type]] = {
    "strategies.defence.catch_up": {"_LastStep": CatchUpStep},
    "strategies.defence.comparison": {"_State": ComparisonState},
    "strategies.defence.response": {"_Pasts": ResponsePasts},
}
"""The private classes that old pickles name and that are gone, by module. Only pickles use them, so they give no warning."""


def prepare(module: ModuleType) -> None:
    """Patch ``__setstate__`` on a newly imported module's classes, so that old pickles get the attributes that they lack."""
    path = module.__name__.removeprefix("flwr_robustcomp.")
    vars(module).update(PLACEHOLDERS.get(path, {}))
    for name, upgrade in UPGRADES.get(path, {}).items():
        _upgrade_on_load(getattr(module, name), upgrade)


def _upgrade_on_load(cls: Any, upgrade: _Upgrade) -> None:
    original = vars(cls).get("__setstate__")

    def set_state(self: Any, state: Any) -> None:
        if original is not None:
            original(self, state)
        elif (inherited := getattr(super(cls, self), "__setstate__", None)) is not None:
            inherited(state)
        else:
            attributes, slots = state if isinstance(state, tuple) else (state, {})
            vars(self).update(attributes or {})
            for name, value in slots.items():
                setattr(self, name, value)
        upgrade(self)

    cls.__setstate__ = set_state
