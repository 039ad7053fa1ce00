"""A simulated node has another id in every run of `flwr run`, so the log, `watch` and `roster` name its partition."""

import logging
import re
import tomllib

import pytest
from typer.testing import CliRunner

from flwr_robustcomp import Arraywise, RobustCompressed, cli, configured_mod
from flwr_robustcomp.observers import Recorder
from flwr_robustcomp.observers.watch.answers import view_of
from flwr_robustcomp.observers.watch.watched import Watched
from flwr_robustcomp.simulations.engines.clocked_grid import ClockedGrid
from flwr_robustcomp.stages import Stage
from tests.support.federation import Federation, descend

FAILING, HUGE = 1, 3


def train(model, node, round_):
    trained = descend(model, node, round_)
    return {"w": 1000 * trained["w"]} if node == HUGE else trained


def failing(message, context, call_next):
    if context.node_config["partition-id"] == FAILING:
        raise RuntimeError("this node fails")
    return configured_mod(message, context, call_next)


@pytest.mark.parametrize("strategy", ["robust-compressed", "norm-threshold"])
def test_the_log_gives_no_id_without_its_partition(strategy, caplog):
    federation = Federation(train, nodes=8, mod=failing, strategy={"name": strategy, "trim": 2})
    with caplog.at_level(logging.INFO, "flwr"):
        federation.run(fraction_evaluate=1.0)
    lines = "\n".join(line for line in caplog.messages if line.startswith(("\t> ", "aggregate_evaluate", "partition-")))
    for node, partition in federation.grid.partition_of.items():
        labels = set(re.findall(rf"(\S+) \[?{node}(?![\d.])", lines))
        assert labels == {f"partition-{partition}"} or (not labels and partition not in (FAILING, HUGE))


def lines_with_id(caplog, federation, partition):
    """Return the log's lines that give a node's id, all of which must name its partition too. Metrics hold only ids."""
    (node,) = (node for node, its in federation.grid.partition_of.items() if its == partition)
    prose = [line for line in caplog.messages if "'robustcomp." not in line]
    lines = [line for line in prose if re.search(rf"(?<![\d.]){node}(?![\d.])", line)]
    assert [line for line in lines if f"partition-{partition} [{node}]" not in line] == []
    return lines


@pytest.mark.parametrize("asynchronous", [False, True])
@pytest.mark.parametrize("seconds", [100, 1e9], ids=["slow", "hanging"])
def test_the_lines_on_a_late_node_name_its_partition(asynchronous, seconds, caplog):
    federation = Federation(arrivals={"asynchronous": asynchronous})
    federation.grid = ClockedGrid(federation.grid, lambda partition, size: seconds if partition == 2 else 1)
    with caplog.at_level(logging.INFO, "flwr"):
        federation.run(rounds=8)
    assert lines_with_id(caplog, federation, 2)


class Fragile(Stage):
    name = "fragile"

    def __call__(self, survivors, state):
        if max(survivors.norms) > 10 * min(survivors.norms):
            raise OverflowError
        return survivors, state


@pytest.mark.parametrize(("roster", "label"), [(None, "partition-3 [1003]"), ({"partition-3": {"name": "Oslo"}}, "Oslo")])
def test_the_line_on_a_reply_that_makes_a_stage_raise_names_its_node_from_round_1(roster, label, caplog):
    defence = {"filters": [Fragile()], "length_screen": None, "trim": 1, "roster": roster}
    Federation(train).run(rounds=1, strategy=RobustCompressed(compressor=Arraywise(), fraction_evaluate=0.0, **defence))
    assert label in next(line for line in caplog.messages if "OverflowError" in line)


@pytest.fixture(scope="module")
def recorded(tmp_path_factory):
    folder = tmp_path_factory.mktemp("records")
    roster = {"partition-0": {"name": "Oslo"}}
    Federation(train, nodes=8, mod=failing).run(on_round=Recorder(folder), roster=roster)
    return folder


def test_watch_names_partitions_and_no_deployment(recorded):
    watched = Watched(recorded)
    watched.update()
    view = view_of(watched.latest)
    assert {account.name for account in view.accounts} == {f"partition-{FAILING}", f"partition-{HUGE}"}
    assert "deployment" not in view.run.name


def test_a_draft_roster_lists_unnamed_nodes_by_partition(recorded):
    draft = tomllib.loads(CliRunner().invoke(cli.app, ["roster", str(recorded)]).stdout)
    names = {key: entry.get("name") for key, entry in draft.items()}
    assert names.items() >= {f"partition-{partition}": None for partition in range(1, 8)}.items()
    assert "Oslo" in names.values()
