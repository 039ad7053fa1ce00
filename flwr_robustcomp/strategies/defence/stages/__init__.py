"""The stages that a user can add or remove. None imports another, and `STAGES` names each without importing it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from flwr_robustcomp._internal.lazy import Registry

__all__ = ["STAGES", "members_of", "names_in"]

STAGES: Registry[Any] = Registry.of(
    {
        "root-witness": "strategies.root.witness:RootWitness",
        "norm-limit": "strategies.defence.stages.limits:NormLimit",
        "array-limit": "strategies.defence.stages.limits:ArrayLimit",
        "leniency": "strategies.defence.stages.leniency:Leniency",
        "size-fading": "strategies.defence.stages.size_fading:SizeFading",
        "lookalikes": "strategies.defence.stages.lookalikes:Lookalikes",
        "response": "strategies.defence.stages.response:Response",
        "reputation": "strategies.defence.stages.reputation:Reputation",
        "trigger-screen": "strategies.defence.stages.triggers:TriggerScreen",
        "coordinate-limit": "strategies.defence.stages.limits:CoordinateLimit",
        "overreach": "strategies.defence.stages.overreach:Overreach",
        "catch-up": "strategies.defence.stages.catch_up:CatchUp",
        "lookalike-screen": "strategies.defence.stages.lookalikes:LookalikeScreen",
        "input-screen": "strategies.defence.stages.inputs:InputScreen",
        "comparison": "strategies.defence.stages.comparison:Comparison",
        "array-clipping": "strategies.defence.stages.limits:ArrayClipping",
    }
)
"""The classes of the built-in stages, by name. A line here lets settings and state dicts name a stage."""


def names_in(chain: object) -> list[str]:
    """Return the names of a chain's members, without building or importing any."""
    return [
        str(member.get("name") if isinstance(member, Mapping) else getattr(member, "name", member))
        for member in members_of(chain)
    ]


def members_of(chain: object) -> Sequence[Any]:
    """Return the members of a chain: a sequence, names joined by "+", or one member."""
    if chain == "":
        return []
    if isinstance(chain, str):
        return [name.strip() for name in chain.split("+")]
    if isinstance(chain, Sequence):
        return chain
    return [chain]
