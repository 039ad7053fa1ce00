"""Every field of every release's checkpoints arrives in the resumed strategy, or is listed here with what becomes of it."""

import json
import re
import zipfile

import numpy as np
import pytest
from flwr.app import Array, ConfigRecord

from flwr_robustcomp import Checkpointed, ConfigurationError
from flwr_robustcomp.checkpoints.records import rebuild
from flwr_robustcomp.checkpoints.snapshot import CHECKPOINT_FILE, read_snapshot
from flwr_robustcomp.migrations.checkpoint import upgrade_checkpoint
from tests.releases import entries
from tests.releases.conftest import RELEASES, V2_TRIAL, V3, V5, V8, V10, since, unpack

CONVERTED = {
    r"strategy/robustcomp\.(chain|combining|offers)/.*": "today's stages, compressor and the app's own rule take over",
    r"strategy/robustcomp\.stage\.(length-clipping|extrapolation)/.*": "their successors begin anew",
    r"strategy/robustcomp\.stage\.comparison/atypical": "joined with the typical nodes into the known ones",
    r"strategy/robustcomp\.ledger/drops/.*": "now among the findings",
    r"strategy/robustcomp\.ledger/accuracy": "the start of the accuracy's curve",
    r"strategy/robustcomp\.(downlink\..*|bits|stage\.comparison\.updates)/.*": "see test_transport.py",
    r"\w+_metrics_\w+app/.*|app/robustcomp\.records/rounds": "the rounds of format 1; see checkpoints/test_format_1.py",
}
"""The stored fields that reading the file changes or removes, by their path."""

NOT_RESTORED = {
    r"robustcomp\.(agreement|stage\.array-clipping|stage\.length-screen)/.*": "only where today's default has that stage",
    r"robustcomp\.ledger/(held-back/)?streaks/.*": "counts towards a warning, which lack their symptoms",
    r"robustcomp\.step/(first|second|momentum)|current_arrays/.*": "Flower's optimiser takes them over; see below",
}
"""The fields that a resumed strategy may hold in another form, or not at all."""

NAMES = [name for name in entries.ENTRIES if not name.startswith("old.")]


@pytest.fixture(scope="module")
def frozen(tmp_path_factory):
    folder = tmp_path_factory.mktemp("frozen")
    for release in RELEASES:
        unpack(release, "stored", folder / release)
    for release in since(V2_TRIAL):
        unpack(release, "entries", folder / release)
    return folder


def raw(path):
    """Return a checkpoint's manifest, and its records as they are in the file."""
    with zipfile.ZipFile(path) as archive:
        manifest = json.loads(archive.read("manifest.json"))
        records = {name: rebuild(entry, lambda i: archive.read(f"{i}.npy")) for name, entry in manifest["records"].items()}
    return manifest, records


def leaves(value, path=""):
    """Return every value in nested records and in the JSON objects that they hold, by its path."""
    if isinstance(value, Array):
        return {path: (tuple(value.shape), value.data)}
    if isinstance(value, str) and value.startswith("{"):
        value = json.loads(value)
    if value == []:  # a record may leave it out
        return {}
    if not hasattr(value, "items"):
        return {path: value}
    return {leaf: item for key, inner in value.items() for leaf, item in leaves(inner, f"{path}/{key}".lstrip("/")).items()}


def lost(before, after, excused):
    changed = [path for path, value in before.items() if path not in after or after[path] != value]
    return [path for path in changed if not any(re.fullmatch(pattern, path) for pattern in excused)]


def resume(folder, name, rounds):
    strategy = entries.build(name, entries.SMALL)
    return entries.run(name, Checkpointed(strategy, folder), entries.SMALL, rounds), strategy


@pytest.mark.parametrize("release", RELEASES)
def test_reading_keeps_every_stored_field(frozen, release):
    paths = sorted((frozen / release).rglob(CHECKPOINT_FILE))
    assert len(paths) >= 9
    for path in paths:
        manifest, records = raw(path)
        snapshot = read_snapshot(path)
        assert lost(leaves(records), leaves(snapshot.records), CONVERTED) == [], path
        assert (snapshot.round_, snapshot.run, snapshot.random) == (manifest["round"], manifest["run"], manifest["random"])
        assert sorted(map(str, snapshot.nodes)) == sorted(manifest["nodes"])


@pytest.mark.slow
@pytest.mark.parametrize("release", since(V2_TRIAL))
def test_a_finished_run_opens_and_its_strategy_holds_every_field(frozen, release):
    folders = [frozen / release / name for name in NAMES if (frozen / release / name).exists()]
    assert len(folders) >= 15
    for folder in folders:
        stored = read_snapshot(folder / CHECKPOINT_FILE).records["strategy"]
        _, strategy = resume(folder, folder.name, entries.STOPPED)
        assert lost(leaves(stored), leaves(strategy.state()), NOT_RESTORED) == [], folder


@pytest.mark.parametrize("name", ["fed-avg-m", "fed-adam", "fed-yogi", "fed-adagrad"])
def test_flowers_optimiser_goes_on_from_the_moments_of_our_step(tmp_path, name):
    unpack(V3, "entries", tmp_path)
    flat = {
        key: array.numpy() for key, array in raw(tmp_path / name / CHECKPOINT_FILE)[1]["strategy"]["robustcomp.step"].items()
    }
    _, strategy = resume(tmp_path / name, name, entries.STOPPED)

    def joined(arrays):
        return np.concatenate([array.ravel() for array in arrays]).tolist()

    if name == "fed-avg-m":
        assert joined(strategy.momentum_vector) == flat["momentum"].tolist()
    else:
        assert joined(strategy.m_t.values()) == (-flat["first"]).tolist()
        assert joined(strategy.v_t.values()) == flat["second"].tolist()
    expected = json.loads((tmp_path / "entries.json").read_text())[name]["small"]
    assert resume(tmp_path / name, name, entries.ROUNDS)[0] == pytest.approx(expected, abs=0.02)


def test_the_log_names_todays_stages_once(tmp_path, caplog):
    unpack(V5, "entries", tmp_path)
    for rounds in (2, 3):
        resume(tmp_path / "fed-avg", "fed-avg", rounds)
    assert caplog.text.count("opposition+length-clipping") == 1
    assert re.search(r"length-clipping\S* \(now 'norm-limit", caplog.text)


@pytest.mark.parametrize("release", since(V10))
def test_a_finished_run_of_an_earlier_release_is_still_refused_under_another_trim(tmp_path, release):
    unpack(release, "entries", tmp_path)
    strategy = entries.build("fed-avg", entries.SMALL)
    strategy.defence.trim = 3
    with pytest.raises(ConfigurationError, match=r"strategy\.trim"):
        entries.run("fed-avg", Checkpointed(strategy, tmp_path / "fed-avg"), entries.SMALL, entries.STOPPED)


def test_every_node_that_0_8_listed_is_known(frozen):
    path = frozen / V8 / "fed-avg" / CHECKPOINT_FILE
    before, after = (
        records["strategy"]["robustcomp.stage.comparison"] for records in (raw(path)[1], read_snapshot(path).records)
    )
    listed = {bytes(row) for name in ("typical", "atypical", "nodes") for row in before[name].numpy()}
    assert listed and {bytes(row) for row in after["known"].numpy()} == listed


def test_the_highest_accuracy_of_0_5_still_raises_the_alarm(frozen):
    manifest, records = raw(frozen / V5 / "fed-avg" / CHECKPOINT_FILE)
    records["strategy"]["robustcomp.ledger"] = ConfigRecord({**records["strategy"]["robustcomp.ledger"], "accuracy": 0.9})
    upgrade_checkpoint(manifest, records)
    strategy = entries.build("fed-avg", entries.SMALL)
    strategy.restore(records["strategy"])
    assert strategy.history.progress.watch(2, {"accuracy": 0.1}) is not None


def test_the_last_drops_of_0_3_are_kept(frozen):
    path = frozen / V3 / "fed-avg" / CHECKPOINT_FILE
    ((kept, dropped),) = json.loads(raw(path)[1]["strategy"]["robustcomp.ledger"]["drops"])["rounds"]
    strategy = entries.build("fed-avg", entries.SMALL)
    strategy.restore(read_snapshot(path).records["strategy"])
    assert strategy.history.monitor.node_watch.drops == [(set(kept), set(dropped))]


@pytest.mark.parametrize("strict", [False, True])
def test_a_strict_run_stays_so(frozen, strict):
    manifest, records = raw(frozen / V8 / "fed-avg" / CHECKPOINT_FILE)
    chain = records["strategy"]["robustcomp.chain"]
    if strict:
        chain["names"] = (
            chain["names"].replace("leniency+", "").replace("lookalikes", "lookalike-screen").replace("watch", "screen")
        )
    upgrade_checkpoint(manifest, records)
    strategy = entries.build("fed-avg", entries.SMALL)
    strategy.restore(records["strategy"])
    assert strategy.strict == strict


def test_another_optimiser_is_refused_although_the_checkpoint_does_not_name_the_apps(tmp_path):
    unpack(V10, "entries", tmp_path)
    with pytest.raises(ConfigurationError, match=r"strategy was different.*accept=\['strategy'\]"):
        resume(tmp_path / "fed-yogi", "fed-avg-m", entries.ROUNDS)
    accepting = Checkpointed(entries.build("fed-avg-m", entries.SMALL), tmp_path / "fed-yogi", accept=["strategy"])
    entries.run("fed-avg-m", accepting, entries.SMALL)
    assert read_snapshot(tmp_path / "fed-yogi" / CHECKPOINT_FILE).round_ == entries.ROUNDS
