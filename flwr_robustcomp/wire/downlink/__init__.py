"""Compression of the model that the server sends to the nodes.

`Downlink` is the configuration, `Replica` the copy of the model that both sides keep, and `records` the message format, built
on Flower's records. The server's logic is in `strategies.downlink`, and the node's in `clients.incoming`.
"""

from __future__ import annotations

from flwr_robustcomp.wire.downlink.config import DOWNLINKS, Downlink, Form

__all__ = ["DOWNLINKS", "Downlink", "Form"]
