"""The vectors that a server keeps for its nodes lie in files past a limit, and nobody notices."""

from __future__ import annotations

import errno
from pathlib import Path
from typing import Any

import pytest
import torch
from flwr.app import RecordDict
from torch import Tensor

from flwr_robustcomp import ConfigurationError, TopK, from_arrays, to_arrays
from flwr_robustcomp.strategies import ByzEF21, NodeMomentum
from flwr_robustcomp.strategies.research.node_vectors import NodeVectors, VectorMemory
from tests.support.rounds import MODEL, SAMPLING, answer, ask, moved, updates

KEPT = pytest.mark.parametrize("kind", [NodeMomentum, ByzEF21])


def _strategy(kind: type[NodeVectors], **options: Any) -> NodeVectors:
    return kind(compressor=TopK(ratio=0.5), trim=1, most_absent=2, seed=0, **{**SAMPLING, **options})


def _play(strategy: NodeVectors, rounds: range) -> list[Tensor]:
    """Return the steps of some rounds, in each of which another two of seven nodes are missing."""
    steps = []
    for round_ in rounds:
        messages, xs = ask(strategy, 7, round_=round_), updates(7, seed=round_)
        came = [answer(message, x, TopK(ratio=0.5)) for message, x in zip(messages, xs, strict=True)]
        steps.append(moved(strategy, [came[(round_ + place) % 7] for place in range(5)]))
    return steps


def _kept(state: RecordDict) -> dict[str, Tensor]:
    return from_arrays(state.array_records["robustcomp.step"])


@pytest.mark.slow
@KEPT
@pytest.mark.parametrize("precision", ["full", "half"])
def test_a_limit_changes_no_bit(
    kind: type[NodeVectors], precision: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    mapped, from_file = [], torch.from_file

    def counted(*args: Any, **options: Any) -> Tensor:
        mapped.append(from_file(*args, **options))
        return mapped[-1]

    monkeypatch.setattr("torch.from_file", counted)
    free = _strategy(kind, precision=precision)
    limited, resumed = (_strategy(kind, precision=precision, memory_limit=0) for _ in range(2))
    wanted = _play(free, range(1, 6))
    assert not mapped
    got = _play(limited, range(1, 4))
    assert len(mapped) == 15  # one for each reply
    resumed.check_state(limited.state(), to_arrays(MODEL))
    resumed.restore(limited.state())
    got += _play(resumed, range(4, 6))
    assert all(map(torch.equal, got, wanted))
    kept = [_kept(one.state()) for one in (free, resumed)]
    assert list(kept[0]) == list(kept[1]) and all(map(torch.equal, kept[0].values(), kept[1].values()))
    assert not list(tmp_path.iterdir())


@KEPT
def test_vectors_stay_in_memory_where_the_disk_is_full(
    kind: type[NodeVectors], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    tried = []

    def full(**_: object) -> None:
        tried.append(1)
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("tempfile.NamedTemporaryFile", full)
    with caplog.at_level("WARNING", logger="flwr"):
        got = _play(_strategy(kind, memory_limit=0), range(1, 3))
    assert all(map(torch.equal, got, _play(_strategy(kind), range(1, 3))))
    assert len(tried) == 1 and "stay in memory, whatever memory_limit says: [Errno 28] No space left" in caplog.text


def test_the_log_says_what_the_vectors_take_and_where_they_are(caplog: pytest.LogCaptureFixture) -> None:
    memory, vector = VectorMemory(limit=4), torch.ones(3)
    with caplog.at_level("INFO", logger="flwr"):
        for count in (10, 10, 40, 50):
            memory.expect(count, 10**8, "vectors")
            assert (memory.put(vector) is vector) == (count <= 40)
    assert [record.message.split(" under ")[0] for record in caplog.records] == [
        "vectors, old and new: 1 GB in memory",
        "vectors, old and new: 5 GB in temporary files",
    ]


def test_half_precision_takes_half_the_memory_and_moves_the_model_alike() -> None:
    full, half = (_strategy(NodeMomentum, precision=precision, filters="") for precision in ("full", "half"))
    steps = [_play(one, range(1, 4)) for one in (full, half)]
    assert all(0 < (one - other).abs().max() < 0.02 for one, other in zip(*steps, strict=True))
    sizes = [sum(vector.nbytes for vector in _kept(one.state()).values()) for one in (full, half)]
    assert sizes[0] == 2 * sizes[1]
    with pytest.raises(ConfigurationError, match=r"dtype of the momentum of 'node \d+' must be torch.bfloat16"):
        half.check_state(full.state(), to_arrays(MODEL))


@pytest.mark.parametrize("limit", [-1, float("inf"), float("nan"), True, "4"])
def test_a_limit_is_a_number_of_gigabytes(limit: Any) -> None:
    with pytest.raises(ConfigurationError, match="memory_limit must be gigabytes from 0, or None"):
        _strategy(ByzEF21, memory_limit=limit)
