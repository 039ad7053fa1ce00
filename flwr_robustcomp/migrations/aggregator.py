"""Conversion of an `Aggregator` of an earlier release into today's state dict.

Releases 0.6.0 to 0.10.0 pickled its attributes, which first become version 1 of the state dict. Their stages' states become the
records that a checkpoint of their release has, and are then converted like those.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, RecordDict

from flwr_robustcomp import wire
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.migrations.stages import SUCCESSORS, upgrade_stage_records
from flwr_robustcomp.migrations.unpickler import Placeholder
from flwr_robustcomp.wire.flower import LOG

_ATTRIBUTES = frozenset(
    {"weights", "_strategy", "_facts", "_chain", "_states", "_shapes", "_rounds", "_warning", "_ids", "_model"}
    | {"_rejected", "_form", "_last_step", "_has_seen_models"}
)
"""Those of any release. Others are the user's."""

_STAGES = {
    "ArrayClipping": "array-clipping",
    "ArrayLimit": "array-limit",
    "CatchUp": "catch-up",
    "Comparison": "comparison",
    "CoordinateClipping": "coordinate-clipping",
    "CoordinateLimit": "coordinate-limit",
    "Excess": "excess",
    "Extrapolation": "extrapolation",
    "InputScreen": "input-screen",
    "InputWatch": "input-watch",
    "LengthClipping": "length-clipping",
    "Leniency": "leniency",
    "LookalikeScreen": "lookalike-screen",
    "Lookalikes": "lookalikes",
    "NormLimit": "norm-limit",
    "Overreach": "overreach",
    "Reputation": "reputation",
    "Response": "response",
    "SizeFading": "size-fading",
    "StrictCoordinateClipping": "strict-coordinate-clipping",
}
"""The stages' names, by the names of their classes."""


_REMOVED_FILTERS = ("opposition", "profile", "groups")

_THEIR_SUCCESSORS = (
    "norm-limit array-limit leniency size-fading lookalikes response reputation trigger-screen coordinate-limit overreach"
).split()
"""The default stages of an `Aggregator` when those filters were removed."""


def upgraded_state_dict(state: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return version 2 of a state dict of version 1. The default stages take the place of filters that no longer exist."""
    filters = [filter_ for filter_ in state["filters"] if not _is_removed(filter_)]
    stages = state["stages"]
    if len(filters) < len(state["filters"]):
        LOG.warning("The Aggregator goes on with the default stages, which have replaced %s", ", ".join(_REMOVED_FILTERS))
        defaults = {name: {"name": name, "parameters": {"trim": state["trim"]}} for name in _THEIR_SUCCESSORS}
        stored = {stage["name"] if isinstance(stage, Mapping) else stage.name: stage for stage in stages}
        stages = list((defaults | stored).values())
    clips_norms = any(map(_clips_norms, [*stages, *(state["unchanged_stages"] or ())]))
    return {**state, "version": 2, "filters": filters, "stages": stages, "clips_norms": clips_norms}


def _clips_norms(stage: Any) -> bool:
    return bool(stage["name"] == "norm-limit" if isinstance(stage, Mapping) else stage.limits_norms)


def _is_removed(filter_: Any) -> bool:
    """Whether a stored filter no longer exists, or is "over-time" around such a filter."""
    if isinstance(filter_, Mapping):
        return filter_["name"] in _REMOVED_FILTERS or _is_removed(filter_["parameters"].get("filter"))
    if isinstance(filter_, Placeholder):
        return type(filter_).__name__.lower() in _REMOVED_FILTERS
    return getattr(filter_, "name", None) == "over-time" and _is_removed(filter_.filter)


def upgraded_pickle_state(state: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the state of an unpickled `Aggregator` as a state dict, with the user's own ``attributes``."""
    if "version" in state and "_rounds" not in state:
        return state
    if not isinstance(state.get("_strategy", state.get("_chain")), Placeholder):
        raise ConfigurationError(
            "this Aggregator was pickled by release 0.10.0 or earlier: load it with flwr_robustcomp.migrations.load_old_pickle"
        )
    defence = _defence(state)
    form = state.get("_form")
    unchanged_stages = defence["unchanged_stages"]
    _log_successors(defence["stages"], is_before_0_8="_strategy" in state)
    return {
        "version": 1,
        "trim": defence["trim"],
        "seed": defence["seed"],
        "shapes": state["_shapes"],
        "filters": list(defence["filters"]),
        "stages": _stages(defence["stages"]),
        "unchanged_stages": None if unchanged_stages is None else _stages(unchanged_stages),
        "weighting": defence["weighting"],
        "length_screen": defence["length_screen"],
        "logged": sorted(defence["logged"]),
        "rounds": state["_rounds"],
        "ids": state["_ids"],
        "weights": state["weights"],
        "rejected": state.get("_rejected", {}),
        "warning": state["_warning"],
        "form": None if form is None else _form(form.state),
        "model": state["_model"],
        "last_result": None,  # only a sample of it was kept, so the search for whole models pauses for a round
        "has_seen_models": state.get("_has_seen_models", False),
        "states": wire.plain.to_plain(_records(defence["states"], defence["stages"])),
        "model_states": wire.plain.to_plain(RecordDict()),
        "attributes": {name: value for name, value in state.items() if name not in _ATTRIBUTES},
    }


def _defence(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings and states of the stages. Up to 0.7.0, a whole strategy held them."""
    if "_strategy" not in state:
        facts = state["_facts"].state
        return {**state["_chain"].state, "seed": facts["seed"], "logged": facts["logged"], "states": state["_states"]}
    strategy = state["_strategy"].state
    return {
        **strategy,
        "stages": strategy["clipping"],
        "unchanged_stages": strategy.get("_unchanged_stages"),
        "logged": strategy["_warned"],
        "states": strategy["_states"],
    }


def _form(form: Mapping[str, Any]) -> dict[str, Any]:
    return {**form, "floating": sorted(form["floating"]), "complex": sorted(form.get("complex", ()))}


def _name(stage: Any) -> str:
    if not isinstance(stage, Placeholder):
        return str(stage.name)
    class_name = type(stage).__name__
    if class_name not in _STAGES:
        raise ConfigurationError(f"the pickle holds the stage {class_name}, which only its release can load")
    return _STAGES[class_name]


def _stages(stages: Sequence[Any]) -> list[Any]:
    """Return the names and parameters of our stages, and the user's own stages as they are."""
    names = [_name(stage) for stage in stages]
    described = []
    for name, stage in zip(tuple(names), stages, strict=True):
        if not isinstance(stage, Placeholder):
            described.append(stage)
        elif name == "catch-up":  # before 0.10.0 it did not ask whether the updates cancel
            described.append({"name": name, "parameters": {"cancelling": 100.0, **stage.state}})
        elif name not in SUCCESSORS:
            described.append({"name": name, "parameters": stage.state})
        elif SUCCESSORS[name] not in names:
            names.append(SUCCESSORS[name])
            described.append({"name": SUCCESSORS[name], "parameters": {"trim": stage.state["trim"]}})
    return described


def _log_successors(stages: Sequence[Any], *, is_before_0_8: bool) -> None:
    names = [_name(stage) for stage in stages if isinstance(stage, Placeholder)]
    changes = [f"{SUCCESSORS[name]} for {name}" for name in names if name in SUCCESSORS]
    if is_before_0_8 and "leniency" in names:
        changes.append("a leniency that can also begin after the first round")
    if changes:
        LOG.warning("The Aggregator goes on with today's stages: %s", ", ".join(changes))


def _records(states: Mapping[str, Any], stages: Sequence[Any]) -> RecordDict:
    """Return the checkpoint records of the stages' states, which are listed by name."""
    users_stages = {stage.name: stage for stage in stages if not isinstance(stage, Placeholder)}
    records = RecordDict()
    for name, state in states.items():
        stage = users_stages.get(name)
        kind = name if stage is None else _inherited_state(stage)
        if kind is None:
            records[users_stages[name].record] = _record(users_stages[name].save(state))
        elif state and name not in (*SUCCESSORS, "filters", "sketch"):
            record = _record_name(name) if stage is None else stage.record
            arrays = _ARRAYS.get(kind, dict)(state)
            if arrays:
                records[record] = _record(arrays)
            if kind == "comparison" and state.values[1] is not None:
                records[f"{record}.updates"] = _updates(state.values[1].state["updates"])
    upgrade_stage_records(records)
    return records


def _record(arrays: Mapping[str, Any]) -> ArrayRecord:
    return ArrayRecord({key: Array(np.asarray(value)) for key, value in arrays.items()})


def _inherited_state(stage: Any) -> str | None:
    """Return the name of the stage whose placeholders a user's stage has in its state, because it inherits `save`."""
    owner = next(cls for cls in type(stage).__mro__ if "save" in vars(cls))
    if owner.__module__.startswith("flwr_robustcomp."):
        return _STAGES.get(owner.__name__)
    return None


def _record_name(stage: str) -> str:
    if stage == "input-screen":
        return "robustcomp.stage.inputs"
    return f"robustcomp.stage.{stage}"


def _ids(nodes: Iterable[int]) -> Any:
    return np.array([*nodes], "<u8")[:, None].view(np.uint8)


def _named(entries: Placeholder, names: str) -> dict[str, Any]:
    """Return a named tuple's entries by name. Later releases added entries at the end, so an earlier one may lack some."""
    return dict(zip(names.split()[: len(entries.values)], entries.values, strict=True))


def _length_screen(state: Mapping[str, Any]) -> dict[str, Any]:
    arrays = dict(state)
    first_lengths = arrays.pop("first", None)
    if first_lengths:
        arrays |= {"nodes": _ids(first_lengths), "lengths": [*first_lengths.values()]}
    return arrays


def _comparison(state: Placeholder) -> dict[str, Any]:
    if type(state).__name__ == "_Memory":  # from 0.9.0 on
        arrays = _named(state, "spread last agreements known consistency settled typical")
    else:
        arrays = _named(state, "spread last agreements typical atypical consistency settled")
    for name in arrays.keys() & {"spread", "consistency"}:
        arrays[name] = arrays[name].values
    for name in arrays.keys() & {"known", "typical", "atypical"}:
        arrays[name] = _ids(sorted(arrays[name] or ()))
    last = arrays.pop("last")
    if last is None:
        return arrays
    return arrays | {
        "round": last.state["number"],
        "nodes": _ids(last.state["nodes"]),
        "factors": last.state["updates"].state["factors"],
        "conformity": last.state["conformity"],
        "lead": last.state["lead"],
    }


def _updates(updates: Placeholder) -> ArrayRecord:
    """Return the last round's updates in their wire format. Each is one uncompressed payload."""
    record = ArrayRecord()
    for index, (payload,) in enumerate(updates.state["payloads"]):
        shape, dtype, _, body = payload.values
        record[str(index)] = Array(str(dtype).removeprefix("torch."), shape, "robustcomp/identity/1", body)
    return record


def _reputation(state: Mapping[int, Placeholder]) -> dict[str, Any]:
    return {"nodes": _ids(state), "scores": [scores.values for scores in state.values()]}


def _response(state: Placeholder) -> dict[str, Any]:
    arrays = _named(state, "round sample pasts deviation")
    arrays |= _named(arrays.pop("sample"), "places scales")
    arrays |= _named(arrays.pop("pasts"), "nodes replies debts norms updates models responses")
    return arrays | {"nodes": _ids(arrays["nodes"].tolist())}


def _inputs(state: Placeholder) -> dict[str, Any]:
    looked, arrays, profiles, suspicions = state.values
    if not suspicions:
        return {}
    return {
        "looked": looked,
        "arrays": arrays,
        "nodes": _ids(profiles),
        "profiles": [*profiles.values()],
        "suspicions": [suspicions[node].values for node in profiles],
    }


def _catch_up(state: Placeholder) -> dict[str, Any]:
    skew, last = state.values
    if last is None:
        return {"skew": skew.values}
    arrays = _named(last, "vector end progress opposed")
    vector = arrays["vector"]
    if isinstance(vector, Placeholder):  # 0.10.0 holds it array by array
        arrays["vector"] = vector.state["scale"] * np.concatenate([part.state["_held"] for part in vector.state["arrays"]])
    return {"skew": skew.values, **arrays}


_ARRAYS: dict[str, Callable[[Any], dict[str, Any]]] = {
    "catch-up": _catch_up,
    "comparison": _comparison,
    "input-screen": _inputs,
    "length-screen": _length_screen,
    "reputation": _reputation,
    "response": _response,
}
"""The functions that return a state's arrays, for the stages whose state is more than a dict of arrays."""
