"""`robustcomp supernode`: Flower's SuperNode, with an app's libraries imported before its messages arrive."""

from __future__ import annotations

import typer


def supernode_command(context: typer.Context) -> None:
    """Run flower-supernode, but import an app's libraries once instead of for each message.

    All flags go to flower-supernode, and -h lists them.
    """
    from flwr_robustcomp.clients.supernode.node import run_supernode

    run_supernode(context.args)
