"""A run goes back to a kept round without a site, by the command that it prints, and loses nothing on the way."""

import contextlib
import itertools
import os
import re
import shutil
from dataclasses import replace

import numpy as np
import pytest
from flwr.app import ConfigRecord
from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping, FedAvg, FedAvgM

from flwr_robustcomp import Checkpointed, ConfigurationError
from flwr_robustcomp.checkpoints import read_snapshot, roll_back
from flwr_robustcomp.checkpoints.history import HISTORY_FILE, read_history
from flwr_robustcomp.checkpoints.kept import KeptRounds, latest_by, thinned
from flwr_robustcomp.checkpoints.lock import locked
from flwr_robustcomp.checkpoints.snapshot import CHECKPOINT_FILE, write_snapshot
from flwr_robustcomp.clients import LocalPrivacy
from flwr_robustcomp.errors import QuorumError
from flwr_robustcomp.observers import Recorder
from flwr_robustcomp.observers.watch.answers import view_of
from flwr_robustcomp.observers.watch.server import panels_of
from flwr_robustcomp.observers.watch.watched import Watched
from flwr_robustcomp.simulations.report.curves import against_rounds
from flwr_robustcomp.simulations.report.study import read_study
from flwr_robustcomp.simulations.report.verdicts import judge
from tests.checkpoints.wards import Crash, Wards, failing_disk
from tests.support.federation import values
from tests.support.private_runs import NODES, Counting
from tests.support.rollback_advice import follow
from tests.support.sites import FIRST, TEST, Site, Sites, examples, trained


def run(sites, folder, strategy=None, *, keep=8, **options):
    return sites.run(strategy, lambda strategy: Checkpointed(strategy, folder, keep=keep, **options))


def model_in(folder):
    return values(read_snapshot(folder / CHECKPOINT_FILE).records["model"]["arrays"])


def marked(images):
    return np.where(np.arange(64) % 8 == 0, np.float32(1), images)


class Backdoored(Sites):
    def fit(self, model, node, round_):
        if node or round_ < 20:
            return super().fit(model, node, round_)
        images, labels = examples(np.arange(160))
        return trained(model, np.r_[images, marked(images)], np.r_[labels, 0 * labels], round_), 160


def backdoor_success(model):
    images, labels = examples(TEST)
    return ((np.maximum(marked(images[labels != 0]) @ model["hidden"], 0) @ model["out"]).argmax(axis=1) == 0).mean()


@pytest.mark.slow
def test_a_backdoor_planted_from_round_20_is_gone_after_going_back_as_its_finding_says(tmp_path):
    folder, onwards = tmp_path / "it's here", tmp_path / "onwards"
    sites = Backdoored(rounds=32, table={"strategy": {"roster": "{partition-0.trusted = true}"}})
    strategy, _ = run(sites, folder)
    shutil.copytree(folder, onwards)
    finding = next(finding for report in strategy.reports for finding in report.findings if finding.node == FIRST)
    roll_back(folder, int(re.search(r"before round (\d+)", finding.advice)[1]) - 1, without=["partition-0"])
    roll_back(onwards, without=["partition-0"])
    again, accuracy = run(sites, folder)
    run(replace(sites, rounds=45), onwards)
    assert again.reports[0].round_ <= 20 and accuracy > 0.9
    assert backdoor_success(model_in(folder)) < 0.1 < 0.5 < backdoor_success(model_in(onwards))


@pytest.mark.slow
def test_the_command_of_a_finding_outlasts_it(tmp_path):
    strategy, _ = run(Sites({1: Site(rate=0, rounds=range(6, 10))}, rounds=40), tmp_path, keep=4)
    follow(strategy.reports[8].findings[0].advice)
    assert not strategy.reports[-1].findings and roll_back(tmp_path).round_ == 5


class Worsening(Sites):
    def fit(self, model, node, round_):
        site = Site(shift=1, rounds=range(6, 99)) if round_ < 12 else Site(scale=255)
        return Sites({1: site}).fit(model, node, round_)


@pytest.mark.slow
def test_a_finding_that_replaces_another_goes_back_to_before_the_first(tmp_path):
    strategy, _ = run(Worsening(rounds=16), tmp_path)
    finding = strategy.reports[-1].findings[0]
    follow(finding.advice)
    assert finding.since >= 12 and roll_back(tmp_path).round_ == 5


@pytest.mark.slow
def test_a_finding_on_a_collapsed_model_has_no_command(tmp_path):
    odd = {**dict.fromkeys(range(5), Site(shift=1, rounds=range(6, 99))), 5: Site(rate=0, rounds=range(19, 99))}
    strategy, _ = run(Sites(odd, rounds=21), tmp_path)
    finding = strategy.reports[-1].findings[0]
    assert finding.level == "broken" and "robustcomp rollback" not in finding.advice


@pytest.mark.slow
def test_every_command_outlasts_more_relapses_than_there_are_places(tmp_path):
    relapses = [round_ for round_ in range(3, 40) if round_ % 9 in (3, 4, 5)]
    strategy, _ = run(Sites({1: Site(rate=0, rounds=relapses)}, sizes=(32,) * 4, rounds=36), tmp_path, keep=4, every=2)
    rounds = [int(to) for report in strategy.reports for to in re.findall(r"--to (\d+)", report.roster_warning or "")]
    assert len(rounds) == 4 and rounds[0] == 2
    assert {*rounds} <= {*roll_back(tmp_path).kept}


@pytest.mark.slow
@pytest.mark.parametrize(("keep", "every"), [(1, 1), (3, 2)])
def test_the_alarms_command_still_works_long_after_and_the_pages_show_it(keep, every, tmp_path):
    folder, records = tmp_path / "checkpoints", tmp_path / "records"
    table = {"policy": {"keep_best": "accuracy"}}
    sites = Sites(dict.fromkeys(range(6), Site(shift=1, rounds=range(8, 99))), rounds=24, table=table)
    strategy, _ = run(sites, folder, sites.strategy(on_round=Recorder(records)), keep=keep, every=every)
    assert len([*folder.glob("*.npz")]) == keep + 1
    follow(next(report.alarm for report in strategy.reports if report.alarm))
    assert roll_back(folder).round_ == 8 - every
    mended, _ = run(Sites(rounds=10, table=table), folder, sites.strategy(on_round=Recorder(records)))

    marks = [(mended.history.progress.best.round_, "best"), (8 - every, "rollback")]
    watched = Watched(records)
    assert [(len(one.records), *map(len, one.abandoned)) for one in watched.runs.values()] == [(11, 16 + every)]
    assert next(panels_of(view_of(watched.latest))).marks == marks
    (section,) = read_study(records).sections
    assert against_rounds(section)[0].charts[0].marks == marks
    assert [judge(section).grade(*key) for key in judge(section).finals] == ["holds"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "kind"),
    [
        ({"frozen": 50_000, "sizes": (400, 200, 100, 100, 50, 50)}, FedAvg),
        ({"sampled": 5, "root": (Site(),)}, lambda **options: FedAvgM(server_momentum=0.5, **options)),
        ({"table": {"compressor": "l1-sign"}}, lambda **options: FedAvg(min_train_nodes=6, min_available_nodes=6, **options)),
    ],
    ids=["downlink and momentum", "root, sampling and an optimiser", "residuals, and a wait for all nodes"],
)
def test_nothing_of_the_abandoned_rounds_remains(options, kind, tmp_path):
    def train(folder, rounds):
        sites = Sites({1: Site(shift=1, rounds=range(4, 9))}, rounds=rounds, **options)
        return run(sites, folder, sites.strategy(kind))[0]

    train(back := tmp_path / "back", 3)
    straight = shutil.copytree(back, tmp_path / "straight")
    train(back, 7)
    for folder in (back, straight):
        roll_back(folder, 3, without=[FIRST + 1])
        reports = train(folder, 5).reports + train(folder, 7).reports
        assert not any(FIRST + 1 in (*report.arrived, *report.late) or report.skipped for report in reports)
    assert all(np.array_equal(array, model_in(straight)[name]) for name, array in model_in(back).items())
    roll_back(back, readmit=[FIRST + 1])
    assert any(FIRST + 1 in report.arrived for report in train(back, 12).reports)


@pytest.mark.slow
def test_spent_privacy_stays_spent_and_the_noise_keeps_its_count_of_nodes(tmp_path):
    def train(rounds):
        private = DifferentialPrivacyServerSideFixedClipping(FedAvg(fraction_evaluate=0.0), 0.01, 1.0, NODES)
        private.accountant = Counting()
        sites = Sites(sizes=(160,) * NODES, rounds=rounds)
        return run(sites, tmp_path, sites.strategy(wrap=lambda _: private))[0]

    if not hasattr(DifferentialPrivacyServerSideFixedClipping, "privacy_spent"):
        pytest.skip("this Flower has no accountant")
    train(4)
    snapshot = read_snapshot(tmp_path / CHECKPOINT_FILE)
    snapshot.nodes[FIRST][LocalPrivacy.record] = ConfigRecord({"replies": 4})
    write_snapshot(tmp_path / CHECKPOINT_FILE, snapshot)
    roll_back(tmp_path, 1, without=["partition-2"])
    strategy = train(3)
    assert strategy.accountant.num_releases == 6 and strategy.reports[-1].abstained == (FIRST + 2,)
    assert read_snapshot(tmp_path / CHECKPOINT_FILE).nodes[FIRST][LocalPrivacy.record]["replies"] == 4


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    run(Sites(rounds=4), folder := tmp_path_factory.mktemp("finished"))
    return folder


def whole_rounds(folder):
    snapshots = {path: read_snapshot(path) for path in folder.rglob("*.npz")}
    return {read_history(path.with_name(HISTORY_FILE), one.history)[-1].round_ for path, one in snapshots.items()}


@pytest.mark.slow
@pytest.mark.parametrize("links", [True, False])
def test_a_crash_at_any_point_loses_no_round(finished, links, tmp_path, monkeypatch):
    def failing(function, countdown):
        def call(*args):
            if next(countdown) == 0:
                raise KeyboardInterrupt
            if function.__name__ == "link" and not links:
                raise OSError("no hard links here")
            return function(*args)

        return call

    for calls in itertools.count():
        folder = shutil.copytree(finished, tmp_path / str(calls))
        countdown = itertools.count(calls, -1)
        try:
            with monkeypatch.context() as patch:
                for name in ("link", "replace", "fsync"):
                    patch.setattr(os, name, failing(getattr(os, name), countdown))
                roll_back(folder, 1)
                run(Sites(rounds=2, seed=1), folder)
        except KeyboardInterrupt:
            assert whole_rounds(folder) == {0, 1, 2, 3, 4}
            assert roll_back(folder, 1).round_ == 1
        else:
            break
    assert calls > 10 and run(Sites(rounds=5), folder / "abandoned-1")[0].reports[0].round_ == 5


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["crash", "full"])
def test_a_rollback_happens_whole_or_not_at_all_and_leaves_no_stale_round(fault, tmp_path):
    Wards().run(finished := tmp_path / "finished", 4)
    outcomes = set()
    for calls in itertools.count():
        folder = shutil.copytree(finished, tmp_path / str(calls))
        with contextlib.suppress(Crash, ConfigurationError), failing_disk(fault, after=calls) as disk:
            roll_back(folder, 1, without=[FIRST])
        position = roll_back(folder)
        outcomes.add(position.round_)
        if position.round_ == 4:
            assert position == roll_back(finished)
            assert fault == "crash" or not [*folder.glob("abandoned*")]
            roll_back(folder, 1, without=[FIRST])
        assert roll_back(max(folder.glob("abandoned*")))[:2] == (4, [2, 3])
        if position.round_ == 1:
            Wards(every=5).run(folder, 5)
            assert roll_back(folder)[:3] == (5, [0, 1], (str(FIRST),))
        if not disk.failed:
            break
    assert outcomes == {1, 4}


@pytest.mark.parametrize("to", [0, 2])
def test_the_same_object_goes_on_as_a_new_one_would(to, tmp_path):
    wards = Wards(table={"policy": {"patience": 2}}, sampled=4)
    server = wards.server(same := tmp_path / "same")

    def break_all(round_, arrays):
        if round_ == 2:
            wards.bugs = dict.fromkeys(range(5), "nan")

    with pytest.raises(QuorumError):
        wards.start(server, 9, watch=break_all)
    wards.bugs = {}
    roll_back(same, to)
    fresh = wards.server(shutil.copytree(same, tmp_path / "fresh"))
    np.testing.assert_array_equal(wards.start(server, 5), wards.start(fresh, 5))
    assert [report.round_ for report in server.strategy.reports] == [1, 2, 3, 4, 5]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"to": 9}, "0, 1, 2, 3, 4"),
        ({"to": 1, "without": ["Boston"]}, "without"),
        ({"to": 1, "without": [FIRST + 6]}, f"{FIRST} = partition-0, .*got '{FIRST + 6}'"),
        ({"without": ["partition-10"]}, "partition-5"),
        ({"without": "12"}, "list"),
        ({"readmit": [3]}, "readmit"),
        ({"to": 2}, "round-2"),
    ],
)
def test_a_bad_request_changes_nothing(finished, options, message, tmp_path):
    folder = shutil.copytree(finished, tmp_path / "copy")
    (folder / "round-2.npz").write_bytes(b"damaged")
    before = {path: path.read_bytes() for path in folder.iterdir()}
    with pytest.raises(ConfigurationError, match=message):
        roll_back(folder, **options)
    assert {path: path.read_bytes() for path in folder.iterdir()} == before


def test_a_running_run_is_listed_but_not_changed(finished):
    with locked(finished):
        assert roll_back(finished).kept == [0, 1, 2, 3]
        with pytest.raises(ConfigurationError, match="in use"):
            roll_back(finished, 1)


def test_the_gaps_between_kept_rounds_grow_with_their_age():
    kept = []
    for latest in range(1, 300):
        kept = thinned([*kept, latest - 1], latest, 8)
        assert len(kept) <= 8
        assert all(latest - latest_by(kept, wanted) <= 6 * (latest - wanted) for wanted in range(latest))


def test_a_kept_round_of_another_run_is_refused(tmp_path):
    run(Sites(rounds=2), tmp_path)
    path = KeptRounds(tmp_path).path(1)
    write_snapshot(path, replace(read_snapshot(path), run="another"))
    with pytest.raises(ConfigurationError, match="another run"):
        roll_back(tmp_path, to=1)
