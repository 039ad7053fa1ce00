"""An app whose messages may hold any records, under plain Flower or the two lines."""

from flwr.app import Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from flwr_robustcomp import configured_mod, configured_strategy
from flwr_robustcomp.randomness import seeded_python
from flwr_robustcomp.simulations import InProcessGrid
from tests.support.federation import record, values


def reply(model, examples=10, **records):
    return {"arrays": record(model), "metrics": MetricRecord({"num-examples": examples}), **records}


class App:
    """``train(node, round, content)`` returns a reply's records. ``settings`` are keys under robustcomp, or None for Flower."""

    def __init__(self, train, nodes, settings, *, evaluate=None, outer=(), inner=()):
        self.is_plain = settings is None
        self.config = {f"robustcomp.{key}": value for key, value in {"strategy.seed": 0, **(settings or {})}.items()}
        self.bytes = 0

        def count(message, context, call_next):
            self.bytes += sum(each.count_bytes() for each in message.content.values())
            answer = call_next(message, context)
            self.bytes += sum(each.count_bytes() for each in answer.content.values()) if answer.has_content() else 0
            return answer

        def handler(function):
            def handle(message, context):
                round_ = message.content["config"].get("server-round", 0)
                records = function(context.node_config["partition-id"], round_, message.content)
                return Message(RecordDict(records), reply_to=message)

            return handle

        app = ClientApp(mods=[count, *inner] if self.is_plain else [count, *outer, configured_mod, *inner])
        app.train()(handler(train))
        app.evaluate()(handler(evaluate))
        self.grid = InProcessGrid(app, nodes, run_config=self.config)

    def run(self, strategy, model, rounds, wrap=lambda strategy: strategy):
        self.strategy = strategy if self.is_plain else configured_strategy(strategy, self.config)
        with seeded_python(0, "sample"):
            self.result = wrap(self.strategy).start(self.grid, record(model), rounds)
        return values(self.result.arrays)

    @property
    def rejections(self):
        return [rejection for report in self.strategy.reports for rejection in report.rejected]
