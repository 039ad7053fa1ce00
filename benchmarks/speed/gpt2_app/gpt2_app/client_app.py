"""A node takes two steps of SGD."""

import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from gpt2_app.task import TEST, load_batches, load_model

app = ClientApp()


@app.train()
def train(message: Message, context: Context) -> Message:
    """Reply with all weights."""
    name = context.run_config["model"]
    model = load_model(name, message.content["arrays"])
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    for batch in load_batches(name, TEST + 1 + context.node_config["partition-id"]):
        model(batch, labels=batch).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    content = RecordDict({"arrays": ArrayRecord(model.transformer.state_dict()), "metrics": MetricRecord({"num-examples": 4})})
    return Message(content, reply_to=message)
