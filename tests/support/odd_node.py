"""Mods that make node 0 of a `Federation` differ from the others, and the size of its dense model."""

from flwr_robustcomp import configured_mod
from flwr_robustcomp.wire.downlink.records import HELD, NOTHING
from tests.support.federation import noise, record

DENSE = len(record({"w": noise(0)})["w"].data)


def on_node_0(odd):
    return lambda message, context, call_next: (configured_mod if context.node_config["partition-id"] else odd)(
        message, context, call_next
    )


def unheard(*rounds):
    """Return a mod under which node 0 says in some rounds that it holds no replica, so that it next gets the whole model."""

    def mod(message, context, call_next):
        reply = configured_mod(message, context, call_next)
        if message.content["config"]["server-round"] in rounds:
            reply.content[HELD] = NOTHING.record()
        return reply

    return on_node_0(mod)


def restarting(*rounds):
    def mod(message, context, call_next):
        if message.content["config"]["server-round"] in rounds:
            context.state.clear()
        return configured_mod(message, context, call_next)

    return on_node_0(mod)
