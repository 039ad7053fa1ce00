"""The changelog's upgrade steps give the former behaviour. Steps that are ordinary options are tested with their subject."""

import tomllib
from pathlib import Path

import pytest
from flwr.app import ConfigRecord
from packaging.requirements import Requirement

from flwr_robustcomp import Drive, RobustCompressed, wire
from flwr_robustcomp.cli.examples import shipped
from flwr_robustcomp.cli.new import FRAMEWORKS
from flwr_robustcomp.simulations import InProcessGrid, Scenario, run_scenario
from tests.releases import stored


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "name", "step"),
    [
        ("caecbb0", "qsgd", 'compressor = { name = "qsgd", levels = 16, contraction = true, bucket = 0 }'),
        ("caecbb0", "tern-grad", 'compressor = { name = "tern-grad", contraction = true, bucket = 0 }'),
        ("caecbb0", "signs-of-zeros", 'compressor = { name = "l1-sign", plus_zero = true }'),
        ("caecbb0", "default-trim", 'strategy = { trim = 0, filters = "spectral", length_screen = 0 }'),
        ("6b03885", "drive-of-zeros", 'compressor = { name = "non-zeros", values = "drive" }'),
        ("6b03885", "no-trim", "strategy.length_screen = 5"),
    ],
    indirect=["release"],
)
def test_an_upgrade_step_of_the_changelog_gives_the_former_curve(release, name, step):
    assert f"`{step}`" in (Path(__file__).parents[2] / "CHANGELOG.md").read_text("utf-8")
    fields, former = release.scenarios[name]["fields"], pytest.approx(release.scenarios[name]["curve"], rel=1e-5)
    changes = {field: table if "name" in table else fields[field] | table for field, table in tomllib.loads(step).items()}
    assert stored.curve(run_scenario(Scenario.parse(fields))) != former
    assert stored.curve(run_scenario(Scenario.parse(fields | changes))) == former


@pytest.mark.parametrize("release", ["caecbb0"], indirect=True)
def test_error_feedback_off_gives_the_former_model(release):
    table = 'compressor = { name = "l1-sign", plus_zero = true }\nstrategy = "norm-threshold"\n'
    former = pytest.approx(release.federations["l1-sign"]["model"], abs=1e-4)
    assert stored.federate(table)[0] != former
    assert stored.federate(table + "error_feedback = false")[0] == former


def sent_arrays(table, **options):
    """Return each node's packed model of the first round."""
    sent = {}

    def tape(message, context, call_next):
        reply = call_next(message, context)
        sent[context.node_config["partition-id"]] = reply.content["arrays"][wire.MODEL_ARRAY]
        return reply

    stored.federate(table, tape, rounds=1, **options)
    return sent


def test_error_feedback_on_keeps_the_scale_where_few_nodes_are_sampled():
    drive = 'compressor = "drive"\nstrategy.trim = 0'
    usual, few = sent_arrays(drive), {"fraction_train": 0.2, "min_train_nodes": 1}
    assert all(array != usual[node] for node, array in sent_arrays(drive, **few).items())
    ((node, array),) = sent_arrays(drive + "\nerror_feedback = true", **few).items()
    assert array == usual[node]


def test_min_train_nodes_keeps_a_round_at_five():
    assert len(sent_arrays("", fraction_train=0.6)) == 3
    assert len(sent_arrays("", fraction_train=0.6, min_train_nodes=5)) == 5


@pytest.mark.parametrize("options", [{}, {"whole": False}])
def test_begin_streams_replies_on_request(options):
    strategy = RobustCompressed(compressor=Drive())
    with InProcessGrid(stored.client_app(), 5) as nodes:
        grid = strategy.begin(nodes, **options)
        replies = grid.send_and_receive(strategy.configure_train(1, stored.initial_model(), ConfigRecord(), grid))
        assert isinstance(replies, list) == (not options)
        assert strategy.aggregate_train(1, replies)[0]


@pytest.mark.parametrize("template", FRAMEWORKS.values())
def test_a_new_app_allows_the_later_releases_of_flower(template):
    project = tomllib.loads((shipped(template) / "pyproject.toml").read_text("utf-8"))["project"]
    (allowed,) = (one.specifier for one in map(Requirement, project["dependencies"]) if one.name == "flwr")
    assert "1.44" in allowed and "1.99" in allowed
