"""`State`, the base of what `Progress` saves in a checkpoint."""

from __future__ import annotations

from pydantic import BaseModel, ConfigDict

__all__ = ["State"]


class State(BaseModel):
    """A model whose JSON keeps infinities."""

    model_config = ConfigDict(ser_json_inf_nan="constants", arbitrary_types_allowed=True)
