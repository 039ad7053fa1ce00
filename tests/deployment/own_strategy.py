"""The quickstart with a subclass of FedAvg and one attacker; copied into the app's package, as `slow`.

The node ``third`` attacks, and a node waits for its ``gate``.
"""

from flwr.app import Context, Message
from flwr.clientapp import ClientApp
from flwr.clientapp.typing import ClientAppCallable
from flwr.serverapp.strategy import FedAvg
from quickstart import server_app
from quickstart.slow import train, wait

from flwr_robustcomp.clients import Scaling


class Counting(FedAvg):
    """Counts its aggregations on its class, and reports the count as a metric."""

    calls = 0

    def aggregate_train(self, server_round, replies):
        """Average as FedAvg does."""
        type(self).calls += 1
        arrays, metrics = super().aggregate_train(server_round, replies)
        metrics["calls"] = Counting.calls
        return arrays, metrics


def attack(msg: Message, context: Context, call_next: ClientAppCallable) -> Message:
    """Send the opposite of the update, twenty times as large."""
    return Scaling(factor=-20.0)(msg, context, call_next) if context.node_config["role"] == "third" else call_next(msg, context)


server_app.FedAvg = Counting
server = server_app.app

client = ClientApp(mods=[wait, attack])
client.train()(train)
