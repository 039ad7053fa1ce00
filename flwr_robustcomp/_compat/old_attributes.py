"""The functions behind `pickles.UPGRADES`. Each gives an unpickled object the attributes that an earlier release lacked."""

from __future__ import annotations

import dataclasses
import pkgutil
from collections import defaultdict
from types import SimpleNamespace
from typing import Any

from flwr_robustcomp._compat.pickles import Account

__all__ = [
    "aggregator",
    "bit_rate",
    "checkpointed",
    "classification",
    "compression_mod",
    "decompressed",
    "decompressed_fit",
    "default_fields",
    "default_settings",
    "evaluation_receiver",
    "history",
    "ledger",
    "node_watch",
    "nodes",
    "packed_strategy",
    "protected",
    "random_k",
    "replica",
    "robust_compressed",
    "server",
    "settings",
    "spectral",
]


def _ours(path: str) -> Any:
    return pkgutil.resolve_name(f"flwr_robustcomp.{path}")


def _add(target: Any, **values: object) -> None:
    for name, value in values.items():
        vars(target).setdefault(name, value)


def default_fields(value: Any) -> None:
    """Set the fields that an unpickled dataclass lacks to their defaults.

    A slotted dataclass is pickled as a list of values, so new fields must be declared last.
    """
    for field in dataclasses.fields(value):
        if not hasattr(value, field.name):
            default = field.default if field.default_factory is dataclasses.MISSING else field.default_factory()
            object.__setattr__(value, field.name, default)


def default_settings(model: Any) -> None:
    stored, fields = vars(model), type(model).model_fields
    if fields.keys() - stored.keys():
        defaults = {name: field.get_default(call_default_factory=True) for name, field in fields.items()}
        object.__setattr__(model, "__dict__", defaults | stored)


def settings(settings: Any) -> None:
    _add(settings, downlink=_ours("component:Component")(name="dense"))
    default_settings(settings)


def classification(problem: Any) -> None:
    _add(problem, _unsaved={}, _frozen={}, batches_nodes=True)


def random_k(compressor: Any) -> None:
    _add(compressor, legacy_draws="shared" not in vars(compressor))


def spectral(spectral: Any) -> None:
    if "calm" in (state := vars(spectral)):
        state["resume_slack"] = state.pop("calm")


def replica(replica: Any) -> None:
    if "values" not in (state := vars(replica)):
        state.update(vars(type(replica).of(state["version"], state.pop("arrays"))))
    compact = _ours("downlink.replica:compact")
    state["values"] = {name: compact(values, state["dtypes"][name]) for name, values in state["values"].items()}


def _packing_of(state: dict[str, Any]) -> Any:
    return _ours("packing:Packing").of(state.pop("compressor"), state.pop("granularity"), state["uncompressed"])


def compression_mod(mod: Any) -> None:
    if "packing" not in vars(mod):
        mod.packing = _packing_of(vars(mod))
    _add(mod, partial=False, _checked_run=None, _server_may_choose=False)


def nodes(nodes: Any) -> None:
    if (versions := vars(nodes).get("_versions")) is not None:
        node = _ours("strategies.downlink.nodes:Node")
        _add(nodes, by_id=defaultdict(node, {id_: node(version) for id_, version in versions.items()}))


def node_watch(watch: Any) -> None:
    default_settings(watch)
    for name in vars(watch).keys() - type(watch).model_fields.keys():
        del vars(watch)[name]
    if watch.collapse is not None:  # a plain pair in 0.6.0
        watch.collapse = _ours("strategies.nodes.incident:Incident")(*watch.collapse)


def history(history: Any) -> None:
    if "releases" not in vars(history):
        _add(history, resting=0, roster=None, releases=_ours("strategies.nodes.releases:Releases")())
        _add(history, metric_names=_ours("strategies.observer:MetricNames")())
    _add(history, evidence=_ours("strategies.nodes.symptoms:Evidence")())


def bit_rate(rate: Any) -> None:
    if "failed" not in vars(rate):
        default_fields(rate)
        norms, failed = _ours("strategies.bits.statistics:split_failed")(rate.norms)
        vars(rate).update(norms=norms, failed=failed)


def server(server: Any) -> None:
    """Gather the state of the bits and the round's plan from the parts that held them up to 0.9.0."""
    if "bits" in vars(server):
        return
    transport = vars(server.transport)
    receiver, outgoing, history = (vars(transport[part]) for part in ("receiver", "outgoing", "history"))
    server.bits = _ours("strategies.bits.controller:BitController")(transport["packing"], receiver.pop("rate", None))
    receiver["_offers_padding"] = receiver.pop("reads_padding", False) and transport["receiver"]._reads_whole_models
    server._trims = transport.pop("trims", ())
    server.plan = history["_plan"] = _ours("strategies.round_plan:RoundPlan")(
        receiver.get("round_", 0),
        uncapped_sizes=history.pop("believed", False),
        root_sets_weights=history.pop("uses_root", False),
        could_use_root=history.pop("takes_root", False),
        adds_noise=transport.pop("_private", False),
        nodes_clip=outgoing.pop("private", False),
        sampled=history.pop("sampled", None),
    )


def _transport(state: dict[str, Any]) -> Any:
    """Build a strategy's `Transport`, its messaging component, by moving attributes out of an old pickle's ``state``."""
    if isinstance(state.get("account"), Account):
        account, former = vars(state.pop("account")), vars(state.pop("receiver"))
        sampling = state["strategy"] if "strategy" in state else SimpleNamespace(**state)
        keys = {"weight_key": sampling.weighted_by_key, "arrays_key": sampling.arrayrecord_key}
        keys |= {name: former[name] for name in ("norm_order", "weight_required")}
        receiver = _ours("strategies.replies.receiver:UpdateReceiver")(_packing_of(former), **keys)
        options = {"on_round": account["on_round"], "policy": account["policy"], "downlink": None, "arrivals": None}
        transport = _ours("strategies.server.transport:Transport")(receiver, **options)
        transport.evaluation.weight_required = True
        vars(transport.history).update({name: account[name] for name in ("ledger", "reports", "_without_quorum")})
    else:
        transport = object.__new__(_ours("strategies.server.transport:Transport"))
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


def packed_strategy(strategy: Any) -> None:
    if "_server" not in vars(strategy):
        strategy._serve(_transport(vars(strategy)))


def compressed_strategy(strategy: Any) -> None:
    _add(strategy, _projection_radius=vars(strategy).get("radius"))


def robust_compressed(strategy: Any) -> None:
    state = vars(strategy)
    if "_built" in state:
        return
    if "step_state" in state and "rule" not in state:
        _add(strategy, carried=state.pop("step_state"), rule=_ours("rules:Mean")(), root=None, length_screen=None)
    if "roster" not in state:
        strategy.roster = strategy.history.roster = _ours("roster:load_roster")(None)
    _add(strategy, _warned=set(), _connected=[], weighting="equal", sketch=None)
    if "_default_weighting" not in state:
        _add(strategy, _former_stages=True)
    if "_agreement" in state:
        strategy._states = {"filters": state.pop("_agreement")}
    private = ("stage_changes", "default_filters", "default_weighting", "auto_screen", "unchanged_stages", "former_stages")
    stored = {name: state.pop(f"_{name}") for name in private if f"_{name}" in state}
    strategy._built = _ours("strategies.defence.chain:StageChain")(former_leniency=True, **stored)


def aggregator(aggregator: Any) -> None:
    strategy = vars(aggregator).pop("_strategy", None)
    if strategy is not None:
        facts = _ours("strategies.defence.chain:RunFacts")(strategy.packing.compressors, strategy.seed, logged=strategy._warned)
        _add(aggregator, _chain=strategy._chain, _states=strategy._states, _facts=facts)


def decompressed(wrapper: Any) -> None:
    if "_host" not in (state := vars(wrapper)):
        host = _ours("strategies.hosting:Host")(state.pop("strategy"), wrapper.ledger, wrapper="Decompressed")
        wrapper._host_in(wrapper._server.transport, host, wrapper.step_size, state.pop("_reply", "weights"))


def decompressed_fit(wrapper: Any) -> None:
    if "_decompressed" not in (state := vars(wrapper)):
        wrapper._host_in(_transport(state), wrapper.strategy, state.pop("step_size"), state.pop("_reply", "weights"))
    _add(wrapper, _host=state["_decompressed"]._host)


def protected(protected: Any) -> None:
    if isinstance(host := (state := vars(protected))["_host"], Account):
        strategy, defence = state["strategy"], state["defence"]
        state.clear()
        type(protected).__init__(protected, strategy, defence, differences=vars(host)["_differences"])


def checkpointed(wrapper: Any) -> None:
    if "_settings" not in vars(wrapper):
        _add(wrapper, _settings=_ours("checkpoints.settings:settings_of")(wrapper.strategy) | {"app": {}})
        _add(wrapper, _sampler=None, _notes=[], _entered=0, _unsaved=[], _mark=_ours("checkpoints.history:Mark")())


def ledger(ledger: Any) -> None:
    _add(ledger, names={})


def evaluation_receiver(receiver: Any) -> None:
    _add(receiver, _limits={})
