"""An imitation of the loop that `Strategy.start` has from Flower 1.43 on, for the versions before.

With ``FLOWER_LOOP=1`` all tests run under it, as in `make test-loop`.
"""

import inspect
import sys
import textwrap
import time

from flwr.app import Error, Message
from flwr.serverapp.strategy import Strategy, strategy_utils

NODE_UNAVAILABLE = 5


def send_and_receive(grid, messages, timeout):
    """Push all messages, then pull once a second. A node that goes offline gets an error reply in its name."""
    messages = list(messages)
    taken = set(filter(None, grid.push_messages(messages)))
    awaited = {message.metadata.message_id: message for message in messages if message.metadata.message_id in taken}
    end, replies = time.monotonic() + timeout, []
    while awaited and time.monotonic() < end:
        for reply in list(grid.pull_messages(awaited)):
            replies.append(reply)
            awaited.pop(reply.metadata.reply_to_message_id, None)
        online = set(grid.get_node_ids()) if awaited else set()
        for key in [key for key, message in awaited.items() if message.metadata.dst_node_id not in online]:
            replies.append(Message(Error(NODE_UNAVAILABLE, "offline"), reply_to=awaited.pop(key)))
        if awaited:
            strategy_utils.sleep(max(0.0, min(1.0, end - time.monotonic())))
    return replies


def imitate_loop(set_attribute=setattr):
    """Make `Strategy.start` call the function above instead of the Grid's method, unless it has such a loop already."""
    if hasattr(strategy_utils, "send_and_receive"):
        return
    source = textwrap.dedent(inspect.getsource(Strategy.start))
    assert source.count("grid.send_and_receive(") == 2
    names = vars(sys.modules[Strategy.__module__]) | {"send_and_receive": send_and_receive}
    exec(source.replace("grid.send_and_receive(", "send_and_receive(grid, "), names)
    set_attribute(strategy_utils, "send_and_receive", send_and_receive)
    set_attribute(Strategy, "start", names["start"])
