"""`State`, the base of what `Progress` saves in a checkpoint."""

from __future__ import annotations

from typing import Any

from pydantic import BaseModel, ConfigDict

__all__ = ["State"]


class State(BaseModel):
    """A model whose JSON keeps infinities, and whose new fields get their defaults in the pickles of earlier releases."""

    model_config = ConfigDict(ser_json_inf_nan="constants", arbitrary_types_allowed=True)

    def __setstate__(self, state: dict[Any, Any]) -> None:
        defaults = vars(self.model_construct())
        super().__setstate__(state | {"__dict__": defaults | state["__dict__"]})
