"""From Flower 1.43 on, the SuperLink does not answer for a node that goes offline, so an app's own loop may.

These loops have both ways to do that: between two pulls, and after `send_and_receive`.
"""

import functools

import pytest
from flwr.app import Error, Message
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import configured_strategy
from flwr_robustcomp.wire.flower import SERVER_NODE_ID
from tests.strategies.streaming.timed_federation import ASYNCHRONOUS, NEVER, Site, TimedFederation

DYING, OTHERS = 1000, [1001, 1002, 1003, 1004]
NODE_UNAVAILABLE = 5


def errors_for_offline_nodes(grid, pending, sender):
    online = set(grid.get_node_ids())
    errors = []
    for key, request in pending.items():
        if request.metadata.dst_node_id not in online:
            errors.append(Message(Error(NODE_UNAVAILABLE, "Error: Node Unavailable"), reply_to=request))
            vars(errors[-1].metadata).update(_reply_to_message_id=key)
            if sender == "SuperLink":
                vars(errors[-1].metadata).update(_src_node_id=SERVER_NODE_ID)
    return errors


def while_pulling(grid, messages, sender):
    messages, replies = list(messages), []
    pending = dict(zip(grid.push_messages(messages), messages, strict=True))
    while pending:
        for look in (grid.pull_messages, lambda pending: errors_for_offline_nodes(grid, pending, sender)):
            for reply in look(pending):
                del pending[reply.metadata.reply_to_message_id]
                replies.append(reply)
    return replies


def after_receiving(grid, messages, sender):
    messages = list(messages)
    replies = list(grid.send_and_receive(messages, timeout=3600))
    answered = {reply.metadata.reply_to_message_id for reply in replies}
    pending = {message.metadata.message_id: message for message in messages if message.metadata.message_id not in answered}
    return replies + errors_for_offline_nodes(grid, pending, sender)


@pytest.mark.parametrize("sender", ["node", "SuperLink"])
@pytest.mark.parametrize("loop", [while_pulling, after_receiving])
@pytest.mark.parametrize("busy", [False, True], ids=["idle", "busy"])
@pytest.mark.parametrize("options", [{"arrivals.deadline": 5.0}, ASYNCHRONOUS], ids=["deadline", "asynchronous"])
def test_the_loops_error_costs_only_that_reply_and_the_node_returns(options, busy, loop, sender):
    offline = set()

    def dying_loop(grid, messages):
        if dies:
            offline.add(DYING)
        return loop(grid, messages, sender)

    sites = [Site() for _ in range(5)]
    run = TimedFederation(
        functools.partial(configured_strategy, FedAvg()), options | {"policy.quarantine_after": 1}, sites, dying_loop
    )
    run.inner.get_node_ids = lambda: [node for node in (DYING, *OTHERS) if node not in offline]
    dies = False
    run.round()
    sites[0].train = NEVER
    run.rounds(busy)  # then the next message to it is held back, and has no id
    dies = True
    played = run.round()
    report = played.report
    errors = [(fault.node_id, fault.reason, fault.code) for fault in report.rejected]
    if DYING in report.staleness:  # the round had gone on with its stand-in, before the loop looked
        assert not errors and played.counted == [DYING, *OTHERS]
    else:
        assert errors == [(DYING, "error-reply", NODE_UNAVAILABLE)] and played.counted == OTHERS and not report.late
    assert played.step > 0

    dies = False
    offline.clear()
    sites[0].train = 1.0
    run.restart(0)
    played = run.round()
    assert played.counted == [DYING, *OTHERS] and not played.report.rejected and not played.report.findings
