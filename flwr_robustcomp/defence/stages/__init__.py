"""The stages that a user can add or remove. None imports another, and `STAGES` names each without importing it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from flwr_robustcomp._internal.lazy import Registry

__all__ = ["STAGES", "members_of", "names_in"]

STAGES: Registry[Any] = Registry.of(
    {
        "root-witness": "defence.root.witness:RootWitness",
        "norm-limit": "defence.stages.limits:NormLimit",
        "array-limit": "defence.stages.limits:ArrayLimit",
        "leniency": "defence.stages.leniency:Leniency",
        "size-fading": "defence.stages.size_fading:SizeFading",
        "lookalikes": "defence.stages.lookalikes:Lookalikes",
        "response": "defence.stages.response:Response",
        "reputation": "defence.stages.reputation:Reputation",
        "trigger-screen": "defence.stages.triggers:TriggerScreen",
        "coordinate-limit": "defence.stages.limits:CoordinateLimit",
        "overreach": "defence.stages.overreach:Overreach",
        "catch-up": "defence.stages.catch_up:CatchUp",
        "lookalike-screen": "defence.stages.lookalikes:LookalikeScreen",
        "input-screen": "defence.stages.inputs:InputScreen",
        "comparison": "defence.stages.comparison:Comparison",
        "array-clipping": "defence.stages.limits:ArrayClipping",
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
