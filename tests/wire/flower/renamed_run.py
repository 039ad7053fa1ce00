"""For each line of input, a JSON list of private names, train without them in a forked process and print the outcome."""

from __future__ import annotations

import json
import logging
import os
import sys
import traceback
from types import FunctionType, SimpleNamespace

import pydantic.main  # noqa: F401 - imported once for all forks
import torch
from flwr.app import ArrayRecord, Context, Message, RecordDict
from flwr.serverapp.strategy import FedAvg
from flwr.supercore.inflatable.inflatable_object import get_all_nested_objects
from flwr.supercore.inflatable.inflatable_utils import inflate_object_from_contents

from tests.wire.flower.renaming import rename

NODES = range(2, 7)


def _transmitted(message: Message) -> Message:
    contents = {key: part.deflate() for key, part in get_all_nested_objects(message).items()}
    return inflate_object_from_contents(message.object_id, contents)


def _train() -> list[float]:
    """Return the model after three rounds on a deployment's Grid. One node always loses its state, and needs a resend."""
    from flwr_robustcomp import configured_mod, configured_strategy
    from flwr_robustcomp.wire import flower
    from tests.support.apps import app
    from tests.wire.flower.superlink import Superlink

    flower.assume_identity(1)
    link, client = Superlink(), app(lambda model: {name: w * 0.9 for name, w in model.items()}, [configured_mod])
    contexts = {node: Context(1, node, {"partition-id": node}, RecordDict(), {"seed": 0}) for node in NODES}

    def push(messages):
        contexts[NODES[0]].state = RecordDict()
        for message in messages:
            flower.envelope(message, message.object_id)
            flower.envelope(received := _transmitted(message), message.metadata.message_id)
            link.announce(client(received, contexts[message.metadata.dst_node_id]))
        return [message.metadata.message_id for message in messages]

    vars(grid := link.grid()).update(push_messages=push, get_node_ids=lambda: NODES)
    model = ArrayRecord({name: torch.linspace(-1, 1, 2048) for name in "abc"})
    config = {"seed": 0, "robustcomp.arrivals.require_download_limits": False}
    strategy = configured_strategy(FedAvg(min_train_nodes=len(NODES), fraction_evaluate=0.4), config)
    return [float(array.std()) for array in strategy.start(grid, model, 3, timeout=20).arrays.to_numpy_ndarrays()]


def _use_the_rest() -> None:
    """Call what that run does not."""
    import flwr_robustcomp.strategies.old_api.adapter  # noqa: F401
    from flwr_robustcomp.roster import load_roster
    from flwr_robustcomp.wire.flower import apps, grids, supernode

    node = SimpleNamespace(node_id=2, public_key=b"", name="a", owner_name="b", owner_aid="c", last_activated_at="")
    grids.online_since(grid := SimpleNamespace(get_nodes=lambda: [node]))
    grids.resolved_on(load_roster({"@b/a": {"trusted": True}}), grid)
    assert apps.parse_run_config([]) == {}

    def run_clientapp(function):
        return function()

    sys.argv = ["flwr-clientapp", "--runtime-api-address", "127.0.0.1:1"]
    address = FunctionType(run_clientapp.__code__, {"__name__": "flwr.supernode"})(supernode.supernode_address)
    assert address == sys.argv[-1] or sys.argv[1] not in supernode._OPTIONS


def _outcome(names: list[str]) -> dict[str, object]:
    rename(names)
    warnings, handler = [], logging.Handler(logging.WARNING)
    handler.emit = lambda record: warnings.append(record.getMessage())
    logging.getLogger("flwr").handlers = [handler]
    try:
        model = _train()
        for _ in range(2):
            _use_the_rest()
    except Exception:  # noqa: BLE001 - the test shows it
        return {"error": traceback.format_exc()}
    return {"model": model, "warnings": warnings}


if __name__ == "__main__":
    for line in sys.stdin:
        if os.fork() == 0:
            print(json.dumps(_outcome(json.loads(line))), flush=True)
            os._exit(0)
        if os.wait()[1]:
            sys.exit("the run crashed")
