"""Runs the app's own strategy on a round's updates."""

from __future__ import annotations

from flwr_robustcomp.strategies.hosting.host import NO_RESULT, Aggregate, Combined, Host, attributes_of, reject

__all__ = ["NO_RESULT", "Aggregate", "Combined", "Host", "attributes_of", "reject"]
