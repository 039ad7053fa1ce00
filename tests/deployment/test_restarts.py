"""A deployment loses no round and blames no site in restarts, goes back without a broken site, and its pages say so."""

import functools
import itertools
import json
import re
import signal
from contextlib import contextmanager, nullcontext
from types import SimpleNamespace

import pytest

from benchmarks.harness.deployment.superlink import Deployment, wait_for
from flwr_robustcomp.observers.records.state import read_runs
from flwr_robustcomp.observers.watch.server import WatchServer
from flwr_robustcomp.observers.watch.watched import Watched
from tests.deployment.restarted_federation import MOMENTS, SITES, Federation
from tests.docs.commands import run as command
from tests.simulations.kit import nothing_left_running
from tests.support.effort import EXHAUSTIVE
from tests.support.rollback_advice import follow

pytestmark = pytest.mark.deployment

ROUNDS = BREAKS = 3


@contextmanager
def deployed(folder, *, relayed=False, **config):
    with (
        nothing_left_running(folder),
        Deployment(folder / "deployment", warm=True, database="state.db") as deployment,
        deployment.relay() if relayed else nullcontext() as relay,
    ):
        yield Federation(deployment, relay, folder / "federation", config)


def run_of(federation):
    (run,) = read_runs(federation.folder / "records").values()
    return run


def assert_whole(records, rounds, sites):
    """Each of the rounds is on record, has moved the model as far as it should, and has nothing against a site."""
    assert [record["round"] for record in records] == list(rounds)
    for record in records:
        assert record["loss"] == pytest.approx(0.8 ** record["round"], rel=0.1)
        assert sorted(record["node_names"][str(node)] for node in record["kept_nodes"]) == list(sites)
        assert list(record["node_weights"].values()) == pytest.approx([1 / len(sites)] * len(sites), abs=0.02)
        assert not any(record.get(field) for field in ("skipped", "rejected", "trimmed", "late", "node_findings", "alarm"))


@pytest.fixture(scope="module")
def story(tmp_path_factory):
    """Return what the pages showed after each step. The live page stays open throughout."""
    seen = {}
    with deployed(tmp_path_factory.mktemp("restarts"), rounds=ROUNDS, breaks=BREAKS) as federation:
        deployment, records = federation.deployment, federation.folder / "records"

        def look(step):
            command(["robustcomp", "report", str(records)])
            report = (records / "report.html").read_text(encoding="utf-8")
            seen[step] = SimpleNamespace(run=run_of(federation), page=json.loads(live.answer("/state.json")[1]), report=report)

        def look_once_stopped(step):
            wait_for(lambda: run_of(federation).status != "running", "the ServerApp to end")
            look(step)

        for moment in (("training", 1), ("training", 2), ("pause", 2)):
            federation.hold(*moment)
        federation.start()
        federation.interrupt("training", 1, federation.end_nodes)
        with WatchServer(Watched(records)) as live:
            federation.interrupt("training", 2, lambda: (look("node"), federation.end_server_app()))
            look_once_stopped("ServerApp")

            federation.start()
            federation.interrupt("pause", 2, lambda: (federation.end_superlink(), look_once_stopped("SuperLink")))
            deployment.start_superlink()
            federation.start()
            federation.finish()
            look("broken")

            follow(federation.run.log)
            look("rollback")
            ids = federation.ids
            federation.register_again()
            federation.start()
            federation.finish()
            look("end")
    return SimpleNamespace(seen=seen, ids=ids, new_ids=federation.ids, log="".join([*federation.logs, federation.run.log]))


@pytest.mark.parametrize(
    ("step", "status", "round_", "abandoned"),
    [
        ("node", "running", 1, []),
        ("ServerApp", "stopped", 1, []),
        ("SuperLink", "stopped", 2, []),
        ("broken", "finished", ROUNDS, []),
        ("rollback", "stopped", BREAKS - 1, [[BREAKS, ROUNDS]]),
        ("end", "finished", ROUNDS, [[BREAKS, ROUNDS]]),
    ],
)
def test_both_pages_say_how_the_run_stands(story, step, status, round_, abandoned):
    page, report = story.seen[step].page, story.seen[step].report
    assert (page["status"], page["round"], page["planned"], page["abandoned"]) == (status, round_, ROUNDS, abandoned)
    assert len(page["runs"]) == 1
    text = re.sub(r"<(script|style).*?</\1>|<[^>]*>", " ", report, flags=re.DOTALL)
    assert status in text and f"round {round_} of {ROUNDS}" in text and ("abandoned" in text) == bool(abandoned)


def test_the_restarts_lose_no_round_and_blame_no_site(story):
    assert_whole(story.seen["broken"].run.records[1:BREAKS], range(1, BREAKS), SITES)
    for step in ("node", "ServerApp", "SuperLink"):
        assert not story.seen[step].page["nodes"] and not story.seen[step].page["findings"]
    assert "rejected node" not in story.log


def test_the_nodes_keep_their_ids_with_a_database(story):
    assert {frozenset(record["kept_nodes"]) for record in story.seen["broken"].run.records[1:]} == {
        frozenset(story.ids.values())
    }


def test_the_printed_command_goes_back_and_the_broken_site_stays_out_under_a_new_id(story):
    assert story.seen["broken"].run.records[-1]["loss"] > 5 and f"--to {BREAKS - 1} --without third" in story.log
    assert set(story.ids.values()).isdisjoint(story.new_ids.values())
    records = story.seen["end"].run.records
    assert_whole(records[BREAKS:], range(BREAKS, ROUNDS + 1), SITES[:2])
    assert set(records[1]["kept_nodes"]) == set(story.new_ids.values())  # each site has one account


if EXHAUSTIVE:

    @pytest.mark.parametrize("part", ["node", "all nodes", "ServerApp", "SuperLink"])
    def test_a_restart_at_any_moment_loses_nothing(tmp_path, part):
        cases = dict(zip(itertools.count(2, 2), itertools.product(MOMENTS, (signal.SIGTERM, signal.SIGKILL))))
        with deployed(tmp_path, relayed=True, rounds=max(cases) + 1, evaluates=1.0) as federation:
            end = {
                "node": federation.end_nodes,
                "all nodes": functools.partial(federation.end_nodes, sites=SITES),
                "ServerApp": federation.end_server_app,
                "SuperLink": federation.end_superlink,
            }[part]
            for round_, (moment, _) in cases.items():
                federation.hold(moment, round_)
            federation.start()
            for round_, (moment, number) in cases.items():
                federation.interrupt(moment, round_, functools.partial(end, number))
                if part == "SuperLink":
                    federation.deployment.start_superlink()
                if part in ("ServerApp", "SuperLink"):
                    federation.start()
            federation.finish()
        records = run_of(federation).records[1:]
        assert_whole(records, range(1, max(cases) + 2), SITES)
        assert [record["received"] for record in records] == pytest.approx([record["loss"] for record in records], rel=0.1)
