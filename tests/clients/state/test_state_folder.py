"""Vectors of a node that lie in files: the same numbers, no file too many, and a lost file is a lost state."""

from __future__ import annotations

import logging
import os
import shlex
import shutil
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import torch
from flwr.app import ConfigRecord, Context, Message, RecordDict
from flwr.clientapp.typing import ClientAppCallable
from flwr.common.config import parse_config_args
from hypothesis import given, settings
from hypothesis import strategies as st

from flwr_robustcomp import to_arrays
from flwr_robustcomp.clients import PAGE, CompressionMod
from flwr_robustcomp.clients.incoming import ARRAYS
from flwr_robustcomp.clients.state.folder import SETTING, state_folder, with_vectors
from flwr_robustcomp.compressors import Drive, RandomK, TopK
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.strategies import ByzEF21, CompressedStrategy, RobustCompressed
from flwr_robustcomp.wire.downlink import Downlink
from flwr_robustcomp.wire.downlink.records import RESEND
from tests.support.apps import Model, app, gaussian_model
from tests.support.deployed_node import Node, kept_bytes
from tests.support.downlink_messages import Server
from tests.support.effort import effort

D = 200
VECTORS = ["robustcomp.residual", "robustcomp.momentum", ARRAYS]


def model(seed: int) -> Model:
    return {"w": torch.randn(D, generator=torch.Generator().manual_seed(seed))}


@contextmanager
def folders() -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as path:  # Hypothesis runs a test many times, pytest's folder is made once
        yield Path(path) / "state"


def files(folder: Path) -> list[str]:
    return sorted(path.name for path in folder.iterdir() if path.name != "robustcomp.format-1")


@pytest.mark.slow
@settings(max_examples=effort(15, 30), deadline=None)
@given(events=st.lists(st.tuples(st.sampled_from(["train", "evaluate"]), st.booleans(), st.booleans()), max_size=8))
def test_replies_are_the_same_whenever_the_process_ends(events: list[tuple[str, bool, bool]]) -> None:
    with folders() as folder:
        filed, plain, server = Node(folder), Node(), Server()
        for seed, (kind, packed, saves) in enumerate(events):
            told = server.next(model(seed)) if packed else RecordDict({"arrays": to_arrays(model(seed))})
            reply = filed.ask(told, kind, saves=saves)
            assert reply.content == plain.ask(told, kind, saves=saves).content
            if RESEND in reply.content:
                told = server.whole()
                assert filed.ask(told, kind).content == plain.ask(told, kind).content
            assert kept_bytes(filed.saved.state) == 0
            if folder.exists():
                count = Counter(name.rsplit(".", 2)[0] for name in files(folder))
                assert max(count.values()) <= 2 and len(count) <= len(VECTORS)


def _older(path: Path) -> None:
    head, version, end = path.name.rsplit(".", 2)
    shutil.copyfile(path.with_name(f"{head}.{int(version) - 1}.{end}"), path)


def _swapped(path: Path) -> None:
    other = next(
        one for one in sorted(path.parent.glob("*.state")) if one.name.split("-")[3][:4] != path.name.split("-")[3][:4]
    )
    shutil.copyfile(other, path)


@pytest.mark.slow
@pytest.mark.parametrize("vector", VECTORS)
@pytest.mark.parametrize(
    "spoil",
    [Path.unlink, lambda path: os.truncate(path, 100), lambda path: os.truncate(path, 0), _older, _swapped],
    ids=["missing", "truncated", "empty", "older", "swapped"],
)
def test_a_file_that_is_not_the_one_is_a_lost_vector(
    vector: str, spoil: Callable[[Path], None], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    filed, plain, server = Node(tmp_path), Node(), Server()
    for seed in range(3):
        told = server.next(model(seed))
        assert filed.ask(told).content == plain.ask(told).content
    spoil(tmp_path / f"robustcomp-7-1-{vector.removeprefix('robustcomp.')}.3.state")
    del plain.saved.state[vector]
    for seed in range(3, 6):
        told = server.next(model(seed))
        assert filed.ask(told).content == plain.ask(told).content
    lines = [record.getMessage() for record in caplog.records if "is lost, and begins anew" in record.getMessage()]
    assert len(lines) == 1 and vector in lines[0]


def age(folder: Path, hours: float) -> None:
    for path in folder.iterdir():
        then = path.stat().st_mtime - hours * 3600
        os.utime(path, (then, then))


def owners(folder: Path) -> set[tuple[int, ...]]:
    return {tuple(map(int, name.split("-")[1:3])) for name in files(folder)}


@pytest.mark.parametrize(("runs", "hours"), [(3, 24), (6, 0.1)], ids=["few slow runs", "many quick runs"])
def test_runs_at_once_lose_nothing(runs: int, hours: float, tmp_path: Path) -> None:
    pairs = [(Node(tmp_path, run=run), Node(), Server()) for run in range(1, runs + 1)]
    for seed in range(3):
        for filed, plain, server in pairs:
            told = server.next(model(seed))
            assert filed.ask(told).content == plain.ask(told).content
            age(tmp_path, hours)


def test_ended_runs_leave_a_bounded_number_of_files_and_other_nodes_keep_theirs(tmp_path: Path) -> None:
    told = RecordDict({"arrays": to_arrays(model(0))})
    Node(tmp_path, node=70).ask(told)
    for run in range(1, 6):
        age(tmp_path, 2)
        Node(tmp_path, run=run).ask(told)
    assert owners(tmp_path) == {(70, 1), (7, 3), (7, 4), (7, 5)}
    age(tmp_path, 8 * 24)
    Node(tmp_path, run=6).ask(told)
    assert owners(tmp_path) == {(70, 1), (7, 6)}


def test_a_run_that_only_reads_its_files_keeps_them(tmp_path: Path) -> None:
    first, told = Node(tmp_path), RecordDict({"arrays": to_arrays(model(0))})
    first.ask(told)
    age(tmp_path, 8 * 24)
    with_vectors(first.saved, lambda _: None)
    Node(tmp_path, run=2).ask(told)
    assert owners(tmp_path) == {(7, 1), (7, 2)}


def test_a_run_that_inherits_the_state_goes_on_with_its_files(tmp_path: Path) -> None:
    filed, plain = Node(tmp_path), Node()
    for run in range(1, 5):  # Flower hands the state of a series of runs from one to the next
        filed.saved.run_id = plain.saved.run_id = 2**64 - run  # its ids have 64 bits
        told = RecordDict({"arrays": to_arrays(model(run))})
        assert filed.ask(told).content == plain.ask(told).content
        assert len(files(tmp_path)) == min(run, 2) * 2


def test_a_folder_that_cannot_be_written_costs_a_line(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "file").write_text("no folder")
    filed, plain = Node(tmp_path / "file" / "state"), Node()
    for seed in range(2):
        caplog.clear()
        told = RecordDict({"arrays": to_arrays(model(seed))})
        assert filed.ask(told).content == plain.ask(told).content
        assert filed.saved.state == plain.saved.state
        assert [record.levelno for record in caplog.records if SETTING in record.getMessage()] == [logging.WARNING]


def test_a_folder_that_fills_up_leaves_the_vectors_to_flower(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    filed, plain = Node(tmp_path), Node()
    for seed in range(4):
        if seed == 2:
            monkeypatch.setattr(Path, "replace", _no_space)
        told = RecordDict({"arrays": to_arrays(model(seed))})
        assert filed.ask(told).content == plain.ask(told).content
    assert filed.saved.state == plain.saved.state


def _no_space(path: Path, target: Path) -> None:
    raise OSError(28, "No space left on device")


def test_a_node_whose_operator_takes_the_folder_away_begins_anew(tmp_path: Path) -> None:
    filed, told = Node(tmp_path), RecordDict({"arrays": to_arrays(model(0))})
    first = filed.ask(told)
    del filed.saved.node_config[SETTING]
    assert filed.ask(told).content == first.content
    assert kept_bytes(filed.saved.state) > 2 * 4 * D


def test_records_of_the_app_stay_where_they_are_and_no_name_leaves_the_folder(tmp_path: Path) -> None:
    folder, node = tmp_path / "a" / "b", Node(tmp_path / "a" / "b")
    own = {name: to_arrays(model(0)) for name in ("mine", "notes.file", "robustcomp./../../x", "robustcomp.x\0")}
    node.saved.state.update({**own, "my.file": ConfigRecord({"a": 1})})
    node.ask(RecordDict({"arrays": to_arrays(model(0))}))
    assert all(node.saved.state[name] == record for name, record in own.items())
    assert node.saved.state["my.file"] == ConfigRecord({"a": 1})
    assert {path.parent for path in tmp_path.rglob("*") if path.is_file()} == {folder}


@pytest.mark.posix("reads permission bits")
def test_the_files_are_private(tmp_path: Path) -> None:
    Node(tmp_path).ask(RecordDict({"arrays": to_arrays(model(0))}))
    assert {path.stat().st_mode & 0o077 for path in tmp_path.iterdir()} == {0}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "mods"),
    [
        (
            lambda: RobustCompressed(compressor=Drive(), downlink=Downlink(1), trim=0, seed=0),
            [CompressionMod(Drive())],
        ),
        (lambda: ByzEF21(compressor=TopK(ratio=0.2), trim=0), [CompressionMod(TopK(ratio=0.2))]),
        (
            lambda: ByzEF21(compressor=RandomK(ratio=0.2, unbiased=True), trim=0),
            [CompressionMod(RandomK(ratio=0.2, unbiased=True)), PAGE(0.5)],
        ),
    ],
    ids=["replica", "estimates", "page"],
)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_runs_are_the_same_whatever_a_node_keeps(
    make: Callable[[], CompressedStrategy], mods: list[Any], dtype: torch.dtype, tmp_path: Path
) -> None:
    results, target = [], gaussian_model(1, dtype)
    for folder in (None, tmp_path):

        def configured(request: Message, context: Context, call_next: ClientAppCallable, at: Path | None = folder) -> Message:
            if at is not None:
                context.node_config[SETTING] = str(at)
            return call_next(request, context)

        client = app(lambda w: {name: (w[name] + target[name]) / 2 for name in w}, [configured, *mods])
        with InProcessGrid(client, 3) as grid:
            results.append(make().start(grid, to_arrays(gaussian_model(0, dtype)), num_rounds=5).arrays)
            assert all((kept_bytes(state) == 0) == (folder is not None) for state in grid.node_states().values())
    assert results[0] == results[1]


@pytest.mark.parametrize(
    ("config", "line"),
    [
        ({"robustcomp.state_folder": "state"}, "robustcomp.state_folder must be an absolute path, got 'state'"),
        ({"robustcomp.state_folder": 3}, "robustcomp.state_folder must be an absolute path, got 3"),
        ({"robustcomp-state": "/x"}, "robustcomp-state is no setting of a node, allowed: robustcomp.state_folder"),
        ({"robustcomp.state_folder": str(Path.cwd()), "robustcomp.trim": 1}, "robustcomp.trim is no setting of a node"),
    ],
)
def test_a_setting_that_cannot_work_is_one_line(config: dict[str, Any], line: str) -> None:
    with pytest.raises(ConfigurationError) as raised:
        state_folder(config)
    assert str(raised.value).startswith(line)


@pytest.mark.posix("the page's path has no drive")
def test_flower_reads_the_line_of_the_page() -> None:
    page = (Path(__file__).parents[3] / "docs/reference/deployment.md").read_text(encoding="utf-8")
    line = next(line for line in page.replace("\\\n", "").splitlines() if line.startswith("flower-supernode"))
    option = shlex.split(line)[-1]
    assert state_folder(parse_config_args([option])) == Path("/var/lib/flower-state").absolute()


def test_dashes_and_underscores_mean_the_same(tmp_path: Path) -> None:
    assert state_folder({"robustcomp.state-folder": str(tmp_path)}) == state_folder({SETTING: str(tmp_path)}) == tmp_path
    assert state_folder({"partition-id": 1}) is None
