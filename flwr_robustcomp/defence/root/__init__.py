"""The server's use of the clean examples of a `TrustedRoot`. `witness.RootWitness` explains a round."""

from __future__ import annotations

__all__ = []
