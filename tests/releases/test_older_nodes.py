"""A server names the nodes that run an older release, and no others."""

import re

import pytest
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import Arraywise, CompressionMod, Decompressed, Drive, RobustCompressed, __version__, wire
from flwr_robustcomp.simulations import InProcessGrid
from tests.releases import stored
from tests.releases.peer import DeployedGrid


def claiming(record, compressor=Arraywise):
    """Return a current mod whose replies have this record in the place of its answer; None for no answer."""

    def mod(message, context, call_next):
        reply = CompressionMod(compressor())(message, context, call_next)
        if reply.content.pop(wire.release.RECORD, None) is not None and record is not None:
            reply.content[wire.release.RECORD] = record
        return reply

    return mod


def without_mod(message, context, call_next):
    return call_next(message, context)


def is_summary(line):
    return line.endswith(f"> flwr_robustcomp {__version__}")


@pytest.fixture
def named(caplog):
    """Return a function that runs a node for each mod, and returns the partitions in each line on older releases."""

    def run(strategy, mods, rounds=3, grid_class=DeployedGrid):
        def choose(message, context, call_next):
            run.asked.append(wire.release.is_asked(message.content))
            return mods[context.node_config["partition-id"]](message, context, call_next)

        app = ClientApp(mods=[choose])

        @app.train()
        def train(message, context):
            run.seen.append(wire.release.is_asked(message.content))
            content = {"arrays": ArrayRecord(dict(stored.initial_model())), "metrics": MetricRecord({"num-examples": 1})}
            return Message(RecordDict(content), reply_to=message)

        with grid_class(app, len(mods)) as grid:
            strategy.start(grid, stored.initial_model(), rounds)
        lines = [set(re.findall(r"\d+", line)) for line in caplog.messages if __version__ in line and not is_summary(line)]
        return [[partition for node, partition in grid.partition_of.items() if str(node) in line] for line in lines]

    run.asked, run.seen = [], []
    return run


def server(compressor, **options):
    return RobustCompressed(compressor=compressor, fraction_evaluate=0.0, **options)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("codec", "strategy"),
    [
        (Arraywise, lambda: server(Arraywise())),
        (Drive, lambda: server(Drive())),
        (Drive, lambda: Decompressed(FedAvg(fraction_evaluate=0.0), compressor=Drive())),
    ],
)
def test_older_nodes_are_named_once_and_the_question_ends(named, codec, strategy):
    mods = [claiming(None, codec), CompressionMod(codec()), without_mod, CompressionMod(codec()), claiming(None, codec)]
    assert named(strategy(), mods, rounds=5) == [[0, 4]]
    assert not any(named.asked[-5:])


def test_the_app_of_a_current_node_does_not_see_the_question(named):
    assert named(server(Drive()), [CompressionMod(Drive())] * 5) == []
    assert any(named.asked) and not any(named.seen)


def test_a_simulation_does_not_ask(named):
    assert named(server(Arraywise()), [claiming(None)] * 5, grid_class=InProcessGrid) == []
    assert not any(named.asked)


def test_a_subclass_that_drops_the_question_names_nobody(named):
    class Rebuilding(RobustCompressed):
        def configure_train(self, server_round, arrays, config, grid):
            content = RecordDict({"arrays": arrays, "config": ConfigRecord({"server-round": server_round})})
            sampled = super().configure_train(server_round, arrays, config, grid)
            return [Message(content, message.metadata.dst_node_id, "train") for message in sampled]

    assert named(Rebuilding(compressor=Arraywise(), fraction_evaluate=0.0), [CompressionMod(Arraywise())] * 5) == []


def test_a_claim_is_neither_logged_nor_a_fault(named, caplog, monkeypatch):
    monkeypatch.setattr(wire.release, "__version__", "0.11.0")
    versions = ["0.10.0\x1b[2J", "999.0.0", "9" * 5000, "", 3.5, ["0.1.0"]]
    records = [*(ConfigRecord({"version": version}) for version in versions), ConfigRecord()]
    assert named(strategy := server(Arraywise()), [*map(claiming, records)]) == [[0]]
    assert "[2J" not in caplog.text and not any(report.rejected for report in strategy.reports)


@pytest.mark.parametrize(
    ("theirs", "ours", "is_older"),
    [("0.9.0", "0.10.0", True), ("0.10.0", "0.9.0", False), ("0.10.0", "0.10.0", False), ("0.10.9", "0.10.10", True)],
)
def test_versions_compare_as_numbers(monkeypatch, theirs, ours, is_older):
    monkeypatch.setattr(wire.release, "__version__", ours)
    assert wire.release.is_older(RecordDict({wire.release.RECORD: ConfigRecord({"version": theirs})})) == is_older


def test_sampling_does_not_bring_a_line_in_every_round(named):
    strategy = server(Arraywise(), fraction_train=0.05, trim=0)
    strategy.history.sampling.seed = 0
    lines = named(strategy, [claiming(None)] * 40, rounds=8)
    assert len(lines) <= 4
    assert sum(map(len, lines)) == len({node for report in strategy.reports for node in report.kept})
