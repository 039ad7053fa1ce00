"""Whatever happens to a folder with default settings, no good model is gone, and no start returns another run's."""

import contextlib
import errno
import os
import random
import re
import shutil
import stat

import pytest
from flwr.app import MetricRecord
from flwr.serverapp.strategy import FedMedian

from flwr_robustcomp import ConfigurationError
from flwr_robustcomp.checkpoints import read_snapshot, roll_back
from flwr_robustcomp.checkpoints.history import HISTORY_FILE
from flwr_robustcomp.checkpoints.snapshot import CHECKPOINT_FILE
from flwr_robustcomp.observers import Every, Recorder
from flwr_robustcomp.observers.records.curves import read_curves
from tests.checkpoints.two_lines import Killed, files, start, weight
from tests.support.effort import effort


def saved_weights(folder):
    """Return the models that can be read anywhere in the folder."""
    weights = set()
    for path in folder.rglob("*.npz"):
        with contextlib.suppress(ConfigurationError):
            weights.add(round(weight(read_snapshot(path).records["model"]["arrays"]), 3))
    return weights


def accuracy(server_round, arrays):
    return MetricRecord({"accuracy": 0.9 if weight(arrays) >= 0 else 0.1})


def follow_advice(folder, error):
    return roll_back(folder, to=int(re.search(r"--to (\d+)", str(error))[1]))


@contextlib.contextmanager
def killed_at(call):
    """Kill the run just before the given one of its calls that change a file."""
    countdown = iter(range(call, -1, -1))

    def mortal(function):
        def change(*args, **options):
            if next(countdown, None) == 0:
                raise Killed
            return function(*args, **options)

        return change

    with pytest.MonkeyPatch.context() as patch, contextlib.suppress(Killed):
        for name in ("fsync", "replace", "link", "unlink"):
            patch.setattr(os, name, mortal(getattr(os, name)))
        yield


def damage(path, draw):
    data = path.read_bytes()
    path.unlink()  # a write in place would reach the file's other names
    if draw.random() < 0.7:
        path.write_bytes(data[: draw.randrange(len(data) // 2 + 1)])


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(effort(12, 200)))
def test_kills_damage_changes_and_resumes_in_any_order(seed, tmp_path):
    """The run's model of round r has the weight r until round 9 ruins it. Another run's has other weights."""
    draw = random.Random(seed)
    ruin, rounds = 9, 3

    def resume():
        try:
            returned = start(tmp_path, rounds, evaluate=accuracy, ruined=[ruin])
        except ConfigurationError as error:
            follow_advice(tmp_path, error)
            returned = start(tmp_path, rounds, evaluate=accuracy, ruined=[ruin])
        assert returned == pytest.approx(rounds if rounds < ruin else rounds - 101)

    resume()
    for _ in range(10):
        action = draw.choice(["resume", "kill", "kill", "damage", "change", "roll back"])
        before, best = files(tmp_path), max(saved_weights(tmp_path))
        if action == "damage":
            choices = sorted([*tmp_path.glob("*.npz"), *tmp_path.glob(HISTORY_FILE)])
            if len(saved_weights(tmp_path)) > 2 and len(choices) > 3:
                damage(draw.choice([path for path in choices if path.name != "round-0.npz"]), draw)
            continue
        if action == "change":
            with pytest.raises(ConfigurationError):
                start(tmp_path, rounds + draw.choice([0, 2]), **draw.choice([{"lr": 0.3}, {"stock": FedMedian}]))
            assert files(tmp_path) == before
        elif action == "roll back":
            with killed_at(draw.randrange(20)), contextlib.suppress(ConfigurationError):
                roll_back(tmp_path, to=draw.randrange(rounds))
        else:
            rounds += draw.randrange(1, 5)
            with killed_at(draw.randrange(30)) if action == "kill" else contextlib.nullcontext():
                resume()
        assert max(saved_weights(tmp_path)) >= best, action
    resume()


@pytest.mark.slow
def test_the_round_before_each_alarm_is_there_as_long_as_the_model_is_ruined(tmp_path):
    def evaluate(server_round, arrays):
        return MetricRecord({"accuracy": 0.1 if server_round in (6, 7, 14, 15, 22, 23) or server_round >= 30 else 0.9})

    for rounds, good in ((7, 5), (15, 13), (23, 21), (45, 29)):
        start(tmp_path, rounds, evaluate=evaluate)
        assert good in saved_weights(tmp_path)


@pytest.mark.parametrize("name", [CHECKPOINT_FILE, HISTORY_FILE])
@pytest.mark.parametrize("is_gone", [False, True])
def test_a_damaged_file_costs_no_other_and_the_advice_works(name, is_gone, tmp_path):
    start(tmp_path, 4)
    (tmp_path / name).unlink() if is_gone else (tmp_path / name).write_bytes(b"?")
    before, weights = files(tmp_path), saved_weights(tmp_path)
    with pytest.raises(ConfigurationError, match="robustcomp rollback") as caught:
        start(tmp_path, 6)
    assert files(tmp_path) == before
    position = follow_advice(tmp_path, caught.value)
    assert (position.round_, position.lost_metrics) == ((4, True) if name == HISTORY_FILE else (3, False))
    assert saved_weights(tmp_path) == weights
    assert start(tmp_path, 6) == pytest.approx(6)


def test_a_history_without_checkpoints_is_not_overwritten(tmp_path):
    start(tmp_path, 2, keep=0)
    (tmp_path / CHECKPOINT_FILE).unlink()
    with pytest.raises(ConfigurationError, match=r"no checkpoint\.npz"):
        start(tmp_path, 1)


def test_going_back_by_hand_moves_the_later_rounds_aside(tmp_path):
    start(tmp_path, 4)
    shutil.copy(tmp_path / "round-1.npz", tmp_path / CHECKPOINT_FILE)
    start(tmp_path, 1)
    assert saved_weights(tmp_path) == {0, 1, 2, 3}
    assert start(tmp_path / "abandoned-1", 3) == pytest.approx(3)


@pytest.mark.posix("permission bits")
def test_only_the_owner_can_read_a_folder_even_an_older_one(tmp_path):
    def exposed():
        return [path.name for path in (folder, *folder.rglob("*")) if path.stat().st_mode & 0o077]

    folder = tmp_path / "run"
    umask = os.umask(0o022)
    try:
        start(folder, 3)
        assert not exposed()
        for path in folder.iterdir():
            path.chmod(0o644)
        start(folder, 4)
        roll_back(folder, to=2)
        assert not exposed()
    finally:
        os.umask(umask)


@pytest.mark.posix("Windows opens no folder")
@pytest.mark.parametrize("code", [errno.EINVAL, errno.EBADF, errno.EIO])
def test_a_folder_that_cannot_be_synced_works_unlike_a_failing_disk(code, tmp_path, monkeypatch):
    def fsync(descriptor):
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "fsync", fsync)
    with pytest.raises(ConfigurationError) if code == errno.EIO else contextlib.nullcontext():
        start(tmp_path, 2)
        roll_back(tmp_path, to=1)
        assert start(tmp_path, 3) == pytest.approx(3)


def test_each_run_and_branch_goes_on_in_its_own_record(tmp_path):
    def run(folder, rounds, lr):
        recorder = Every(Recorder(tmp_path / "records"))
        start(folder, rounds, lr=lr, on_round=recorder, evaluate=lambda _, arrays: MetricRecord({"accuracy": weight(arrays)}))

    run(tmp_path / "a", 3, 1.0)
    run(tmp_path / "b", 2, 10.0)
    roll_back(tmp_path / "a", to=1)
    run(tmp_path / "a", 2, 1.0)
    run(tmp_path / "a" / "abandoned-1", 4, 1.0)
    run(tmp_path / "b", 3, 10.0)
    curves = [[round(record["accuracy"]) for record in curve] for curve in read_curves(tmp_path / "records").values()]
    assert curves == [[0, 1, 2, 3, 4], [0, 10, 20, 30], [0, 1, 2]]
