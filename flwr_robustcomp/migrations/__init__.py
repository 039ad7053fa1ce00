"""Conversion of the data that earlier releases stored. Nodes load state too, so importing this package loads no torch."""

from __future__ import annotations

from flwr_robustcomp.migrations.unpickler import load_old_pickle

__all__ = ["load_old_pickle"]
