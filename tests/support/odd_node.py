"""Mods that make node 0 of a `Federation` differ from the others, and the size of its dense model."""

from flwr_robustcomp import configured_mod
from tests.support.federation import noise, record

DENSE = len(record({"w": noise(0)})["w"].data)


def on_node_0(odd):
    return lambda message, context, call_next: (configured_mod if context.node_config["partition-id"] else odd)(
        message, context, call_next
    )


def restarting(*rounds):
    def mod(message, context, call_next):
        if message.content["config"]["server-round"] in rounds:
            context.state.clear()
        return configured_mod(message, context, call_next)

    return on_node_0(mod)
