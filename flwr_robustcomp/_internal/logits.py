"""The logits among a network's outputs."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import Tensor

from flwr_robustcomp.errors import ConfigurationError


def logits_of(output: Any) -> Tensor:
    """Return a tensor as it is, the ``logits`` of a mapping or an object, as from Hugging Face, or a tuple's first entry."""
    logits = getattr(output, "logits", output)
    if isinstance(logits, Mapping):
        logits = logits.get("logits")
    elif isinstance(logits, tuple | list) and logits:
        logits = logits[0]
    if not isinstance(logits, Tensor):
        allowed = 'logits: alone, first in a tuple, or under the name "logits"'
        raise ConfigurationError(f"the model must return {allowed}, got a {type(output).__name__}")
    return logits
