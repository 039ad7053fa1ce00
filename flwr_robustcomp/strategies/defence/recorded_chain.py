"""The default chain of each release, and the record by which a resumed run keeps the one that it began with."""

from __future__ import annotations

from collections.abc import Sequence

from flwr.app import ConfigRecord, RecordDict

from flwr_robustcomp.strategies.defence.default import LEARNT, WITNESS, default_defence
from flwr_robustcomp.strategies.defence.leniency import Leniency
from flwr_robustcomp.strategies.defence.limits import ArrayLimit, CoordinateLimit
from flwr_robustcomp.strategies.defence.stage import Stage

__all__ = [
    "CHAIN_OF_0_5",
    "CHAIN_OF_0_6",
    "FORMER",
    "FORMER_RECORD",
    "FORMER_ROOTED",
    "RECIPE",
    "chain_of_0_5",
    "chain_of_0_6",
    "chain_record",
    "default_chain",
    "former_stages",
    "had_former_leniency",
    "had_plain_recipe",
    "is_strict",
    "limited_recipe",
    "recorded_chain",
    "staged_defaults",
    "with_former_leniency",
]

RECIPE = "loose-clipping+directions+spectral"
"""The filters before a rule other than the mean, and of a strategy that filters dense vectors. See `limited_recipe`."""

FORMER = "loose-clipping+profile+opposition+groups+array-clipping+coordinate-clipping"
"""The default filters of release 0.3.0."""

FORMER_ROOTED = "fl-trust"
"""The default filter with a root up to release 0.4.0, and still where `RECIPE` runs without one."""

CHAIN_OF_0_5 = "opposition+length-clipping+array-clipping+coordinate-clipping+excess+extrapolation"
"""The default of release 0.5.0. That of 0.4.0 lacks the last stage."""

CHAIN_OF_0_6 = "norm-limit+array-limit+size-fading+lookalikes+reputation+coordinate-limit+overreach+catch-up"
"""The default of release 0.6.0."""

CHAINS_OF_0_8 = (
    "norm-limit+array-limit+leniency+size-fading+lookalikes+reputation+input-watch+coordinate-limit+overreach+catch-up",
    "norm-limit+array-limit+size-fading+lookalike-screen+reputation+input-screen+coordinate-limit+overreach+catch-up",
)
"""The default of releases 0.7.0 and 0.8.0, and the strict one."""

FORMER_RECORD = "robustcomp.former-stages"
"""The checkpoint record whose presence says that the run began before release 0.4.0."""

_RECORD = "robustcomp.chain"


def chain_of_0_5(*, sparse: bool, rooted: bool) -> str:
    """Return the default of release 0.5.0 for sparse or dense updates, with or without a root."""
    names = CHAIN_OF_0_5
    if sparse:
        names = names.replace("+coordinate-clipping", "")
    if rooted:
        names = names.replace("opposition", LEARNT)
    return names


def chain_of_0_6(*, sparse: bool, rooted: bool) -> str:
    """Return the default of release 0.6.0 for sparse or dense updates, with or without a root."""
    return _adapted(CHAIN_OF_0_6.split("+"), sparse=sparse, rooted=rooted)


def default_chain(*, sparse: bool, rooted: bool, strict: bool = False) -> str:
    """Return today's default for sparse or dense updates, with or without a root."""
    return _adapted([stage.name for stage in default_defence(strict=strict)], sparse=sparse, rooted=rooted)


def limited_recipe(*, mean: bool) -> str:
    """Return `RECIPE` with the limits on arrays and coordinates. A rule other than the mean is itself the latter limit."""
    names = [RECIPE, ArrayLimit.name]
    if mean:
        names.append(CoordinateLimit.name)
    return "+".join(names)


def _adapted(names: list[str], *, sparse: bool, rooted: bool) -> str:
    if sparse:
        names = [name for name in names if name != CoordinateLimit.name]
    return "+".join([WITNESS, *names] if rooted else names)


def is_strict(names: str) -> bool:
    """Whether a chain has the stages that make a run strict, as far as they apply to sparse updates, and no `Leniency`."""
    stages = set(names.split("+"))
    required = _adapted(CHAINS_OF_0_8[1].split("+"), sparse=True, rooted=False).split("+")
    return stages.issuperset(required) and Leniency.name not in stages


def staged_defaults(*, rooted: bool) -> list[str]:
    """Return the default chains of all releases that have stages. These depend on the compressor."""
    chains = [] if rooted else [FORMER]
    for sparse in (False, True):
        of_0_5 = chain_of_0_5(sparse=sparse, rooted=rooted)
        chains += [of_0_5.removesuffix("+extrapolation"), of_0_5, chain_of_0_6(sparse=sparse, rooted=rooted)]
        chains += [_adapted(names.split("+"), sparse=sparse, rooted=rooted) for names in CHAINS_OF_0_8]
        chains += [default_chain(sparse=sparse, rooted=rooted, strict=strict) for strict in (True, False)]
    return chains


def former_stages(stages: Sequence[Stage]) -> list[Stage]:
    """Return the stages that release 0.3.0 ran in the place of these."""
    from flwr_robustcomp.strategies.defence.earlier.former import former_stage  # noqa: PLC0415 - not for the default

    return [former_stage(stage) for stage in stages]


def with_former_leniency(stage: Stage) -> Stage:
    """Return the stage that release 0.7.0 ran in the place of this one."""
    if type(stage) is not Leniency:
        return stage
    from flwr_robustcomp.strategies.defence.earlier.leniency import FirstRoundLeniency  # noqa: PLC0415 - not for the default

    return FirstRoundLeniency(**vars(stage))


def chain_record(names: str, *, former_leniency: bool = False) -> RecordDict:
    """Return the checkpoint record of a chain."""
    return RecordDict({_RECORD: ConfigRecord({"names": names, "former_leniency": former_leniency})})


def had_former_leniency(state: RecordDict) -> bool:
    """Whether a checkpoint's run began with the leniency of release 0.7.0."""
    record = state.config_records.get(_RECORD, ConfigRecord())
    return bool(record.get("former_leniency", Leniency.name in str(record.get("names"))))


def had_plain_recipe(state: RecordDict) -> bool:
    """Whether a checkpoint's run, if its default is the `limited_recipe`, began without those limits."""
    return _RECORD not in state or state[_RECORD].get("names") == RECIPE


def recorded_chain(state: RecordDict, *, sparse: bool, rooted: bool) -> str:
    """Return the chain with which a checkpoint resumes if none is configured: its own, if that is any release's default."""
    if _RECORD not in state:
        return _inferred_chain(state, sparse=sparse, rooted=rooted)
    names = str(state[_RECORD].get("names"))
    if names in (FORMER_ROOTED if rooted else RECIPE, *staged_defaults(rooted=rooted)):
        return names
    return default_chain(sparse=sparse, rooted=rooted)


def _inferred_chain(state: RecordDict, *, sparse: bool, rooted: bool) -> str:
    """Infer the chain of a checkpoint of format 5 or earlier from the stages that have left a record."""
    if "robustcomp.stage.length-clipping" in state:
        names = chain_of_0_5(sparse=sparse, rooted=rooted)
        return names if "robustcomp.stage.extrapolation" in state else names.removesuffix("+extrapolation")
    if rooted:
        return FORMER_ROOTED
    return FORMER if "robustcomp.agreement" in state else RECIPE
