"""Upgrades for objects pickled by earlier releases: missing attributes get values that preserve the old behaviour.

The import hook in `moved` installs them with `prepare`. Copies of current objects also pass through the upgrades, unchanged.
"""

from __future__ import annotations

import dataclasses
import pkgutil
from collections import defaultdict
from collections.abc import Callable
from types import ModuleType, SimpleNamespace
from typing import Any

__all__ = ["UPGRADES", "Account", "Discarded", "prepare"]

_Upgrade = Callable[[Any], None]
"""A function that adds the missing attributes to a freshly unpickled object."""


class Account:
    """Placeholder that old pickles load in place of a removed class; it keeps the attributes so that they can be migrated."""


class Discarded:
    """Placeholder that old pickles load in place of a removed class whose state is no longer needed; it drops that state."""

    def __setstate__(self, state: object) -> None:
        pass


def _ours(path: str) -> Any:
    return pkgutil.resolve_name(f"flwr_robustcomp.{path}")


def _add(target: Any, **values: object) -> None:
    for name, value in values.items():
        vars(target).setdefault(name, value)


def _adding(**values: object) -> _Upgrade:
    """Return a function that sets these attributes on an unpickled object if missing. The values are shared: use immutables."""
    return lambda target: _add(target, **values)


def _default_fields(value: Any) -> None:
    """Set the fields that an unpickled slotted dataclass lacks to their defaults.

    Such a dataclass is pickled as a list of values, so new fields must be declared last.
    """
    for field in dataclasses.fields(value):
        if not hasattr(value, field.name):
            default = field.default if field.default_factory is dataclasses.MISSING else field.default_factory()
            object.__setattr__(value, field.name, default)


def _default_settings(model: Any) -> None:
    stored, fields = vars(model), type(model).model_fields
    if fields.keys() - stored.keys():
        defaults = {name: field.get_default(call_default_factory=True) for name, field in fields.items()}
        object.__setattr__(model, "__dict__", defaults | stored)


def _settings(settings: Any) -> None:
    _add(settings, downlink=_ours("component:Component")(name="dense"))
    _default_settings(settings)


def _random_k(compressor: Any) -> None:
    _add(compressor, legacy_draws="shared" not in vars(compressor))


def _spectral(spectral: Any) -> None:
    if "calm" in (state := vars(spectral)):
        state["resume_slack"] = state.pop("calm")


def _replica(replica: Any) -> None:
    if "values" not in (state := vars(replica)):
        state.update(vars(type(replica).of(state["version"], state.pop("arrays"))))


def _packing_of(state: dict[str, Any]) -> Any:
    return _ours("packing:Packing").of(state.pop("compressor"), state.pop("granularity"), state["uncompressed"])


def _compression_mod(mod: Any) -> None:
    if "packing" not in vars(mod):
        mod.packing = _packing_of(vars(mod))
    _add(mod, partial=False, _checked_run=None, _server_may_choose=False)


def _nodes(nodes: Any) -> None:
    if (versions := vars(nodes).get("_versions")) is not None:
        node = _ours("strategies.downlink.nodes:Node")
        _add(nodes, by_id=defaultdict(node, {id_: node(version) for id_, version in versions.items()}))


def _node_watch(watch: Any) -> None:
    _default_settings(watch)
    for name in vars(watch).keys() - type(watch).model_fields.keys():
        del vars(watch)[name]


def _history(history: Any) -> None:
    if "releases" not in vars(history):
        _add(history, resting=0, roster=None, releases=_ours("strategies.nodes.releases:Releases")())
        _add(history, metric_names=_ours("strategies.observer:MetricNames")())
    _add(history, believed=False, evidence=_ours("strategies.nodes.symptoms:Evidence")())


def _transport(state: dict[str, Any]) -> Any:
    """Build a strategy's `Transport`, its messaging component, by moving attributes out of an old pickle's ``state``."""
    if isinstance(state.get("account"), Account):
        account, former = vars(state.pop("account")), vars(state.pop("receiver"))
        sampling = state["strategy"] if "strategy" in state else SimpleNamespace(**state)
        keys = {"weight_key": sampling.weighted_by_key, "arrays_key": sampling.arrayrecord_key}
        keys |= {name: former[name] for name in ("norm_order", "weight_required")}
        receiver = _ours("strategies.replies.receiver:UpdateReceiver")(_packing_of(former), **keys)
        options = {"on_round": account["on_round"], "policy": account["policy"], "downlink": None, "arrivals": None}
        transport = _ours("strategies.transport:Transport")(receiver, **options)
        transport.evaluation.weight_required = True
        vars(transport.history).update({name: account[name] for name in ("ledger", "reports", "_without_quorum")})
    else:
        transport = object.__new__(_ours("strategies.transport:Transport"))
        history, arrivals = state["history"], state.pop("arrivals", None) or _ours("strategies:Arrivals")()
        outgoing = state.pop("outgoing", None) or _ours("strategies.downlink.outgoing:Outgoing")(None, "arrays", history)
        vars(transport).update(
            {name: state.pop(name) for name in ("packing", "receiver", "history", "_configured") if name in state}
        )
        _add(
            transport,
            arrivals=arrivals,
            outgoing=outgoing,
            evaluation=state["_evaluation"],
            policy=state.get("policy", history.policy),
        )
    for name in ("policy", "_evaluation", "_overdue", "_asking", "_stream", "_listed", "_host"):
        state.pop(name, None)
    return transport


def _packed_strategy(strategy: Any) -> None:
    if "_server" not in vars(strategy):
        strategy._serve(_transport(vars(strategy)))


def _robust_compressed(strategy: Any) -> None:
    if "step_state" in (state := vars(strategy)) and "rule" not in state:
        _add(strategy, carried=state.pop("step_state"), rule=_ours("rules:Mean")(), root=None, length_screen=None)
    if "roster" not in state:
        strategy.roster = strategy.history.roster = _ours("roster:load_roster")(None)
    _add(strategy, weighting="equal", _warned=set(), _connected=[], _auto_screen=False)
    if "_default_weighting" not in state:
        _add(strategy, _former_stages=True)
    if "_agreement" in state:
        strategy._states = {"filters": state.pop("_agreement")}


def _decompressed(wrapper: Any) -> None:
    if "_host" not in (state := vars(wrapper)):
        host = _ours("strategies.hosting:Host")(state.pop("strategy"), wrapper.ledger, wrapper="Decompressed")
        wrapper._host_in(wrapper._server.transport, host, wrapper.step_size, state.pop("_reply", "weights"))


def _decompressed_fit(wrapper: Any) -> None:
    if "_decompressed" not in (state := vars(wrapper)):
        wrapper._host_in(_transport(state), wrapper.strategy, state.pop("step_size"), state.pop("_reply", "weights"))
    _add(wrapper, _host=state["_decompressed"]._host)


def _protected(protected: Any) -> None:
    if isinstance(host := (state := vars(protected))["_host"], Account):
        strategy, defence = state["strategy"], state["defence"]
        state.clear()
        type(protected).__init__(protected, strategy, defence, differences=vars(host)["_differences"])


def _checkpointed(wrapper: Any) -> None:
    if "_settings" not in vars(wrapper):
        _add(wrapper, _settings=_ours("checkpoints.settings:settings_of")(wrapper.strategy) | {"app": {}})
        _add(wrapper, _sampler=None, _notes=[], _entered=0, _unsaved=[], _mark=_ours("checkpoints.history:Mark")())


UPGRADES: dict[str, dict[str, _Upgrade]] = {
    "checkpoints.checkpointed": {"Checkpointed": _checkpointed},
    "clients.exchange": {"TrainingMod": _adding(key=None)},
    "clients.mods.compression": {"CompressionMod": _compression_mod},
    "clients.mods.configured": {"ClientSettings": _settings},
    "clients.mods.momentum": {"ClientMomentum": _adding(double=False)},
    "clients.mods.page": {"PAGE": _adding(rewind=True, _warned=False)},
    "compressors.payload": {"Payload": _default_fields},
    "compressors.qsgd": {"QSGD": _adding(bucket=None)},
    "compressors.random_k": {"RandomK": _random_k},
    "compressors.sign": {"L1Sign": _adding(plus_zero=True), "Sign": _adding(plus_zero=True)},
    "compressors.tern_grad": {"TernGrad": _adding(bucket=None)},
    "downlink.replica": {"Replica": _replica},
    "filters.spectral": {"Spectral": _spectral},
    "simulations.scenario.flower_app": {"FlowerApp": _default_settings},
    "simulations.scenario.scenario": {"Scenario": _default_settings},
    "simulations.scenario.suite": {"Suite": _default_settings, "SuiteStrategy": _default_settings},
    "strategies.base": {"CompressedStrategy": _adding(radius=None)},
    "strategies.decompressed": {"Decompressed": _decompressed},
    "strategies.downlink.nodes": {"Nodes": _nodes},
    "strategies.downlink.outgoing": {"Outgoing": _adding(paused=False)},
    "strategies.nodes.diagnostics": {"NodeWatch": _node_watch},
    "strategies.nodes.history": {"RunHistory": _history},
    "strategies.nodes.ledger": {"Ledger": lambda ledger: _add(ledger, names={})},
    "strategies.old_api.decompressed_fit": {"DecompressedFit": _decompressed_fit},
    "strategies.old_api.protected_fit": {"ProtectedFit": _protected},
    "strategies.packed_strategy": {"PackedStrategy": _packed_strategy},
    "strategies.protected": {"Protected": _protected},
    "strategies.replies.common": {"Update": _default_fields},
    "strategies.replies.evaluation": {"EvaluationReceiver": lambda receiver: _add(receiver, _limits={})},
    "strategies.replies.receiver": {"UpdateReceiver": _adding(_checked=None, _statistics_checked=False)},
    "strategies.report": dict.fromkeys(("Rejection", "RoundReport", "Verdict"), _default_fields),
    "strategies.robust_compressed": {"RobustCompressed": _robust_compressed},
}
"""The functions that add missing attributes to old pickles, by module and class name. Those of base classes run first."""


def prepare(module: ModuleType) -> None:
    """Patch ``__setstate__`` on a newly imported module's classes, so that old pickles get the attributes that they lack."""
    for name, upgrade in UPGRADES.get(module.__name__.removeprefix("flwr_robustcomp."), {}).items():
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
