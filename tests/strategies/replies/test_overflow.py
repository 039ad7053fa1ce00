"""Packed replies beyond a limit lie in a file, and nobody notices."""

from __future__ import annotations

import errno
from dataclasses import replace

import numpy as np
import pytest
import torch
from flwr.app import Message, RecordDict

from flwr_robustcomp.compressors import Compressor, L1Sign, Payload
from flwr_robustcomp.defence.update import Update
from flwr_robustcomp.filters.rules import TrimmedMean
from flwr_robustcomp.strategies.replies.validation import Overflow
from tests.compressors.samples import ALL, gaussian, rng


def _update(node_id: int, *payloads: Payload) -> Update:
    return Update(Message(RecordDict(), node_id, "train"), node_id, payloads, {}, None, {})


def _answers(q: Compressor, payloads: list[Payload]) -> list[bytes]:
    """Return all that a server asks of packed vectors."""
    x, d = gaussian(payloads[0].size), payloads[0].size
    total = torch.zeros(d, dtype=torch.float64)
    q.accumulate(total, payloads, [0.5, 1.0, 2.0])
    runs = np.arange(1, -(-d // 64), 2)
    numbers = [
        total.numpy(),
        q.dot(payloads, x),
        q.inner_products(payloads),
        q.inner_products(payloads, runs),
        np.array([q.norm(p, order) for p in payloads for order in (1, 2, float("inf"))]),
        np.array([q.norm_bounds(p, 2) for p in payloads]),
        np.array([q.sign_counts(p) for p in payloads]),
        q.decompress_rows(payloads).numpy(),
    ]
    columns = q.columns(payloads)
    columns, mean = q.columns(payloads), torch.zeros(d)
    numbers += [block.numpy() for _, block in columns.blocks()]
    if columns.signs is not None:  # the trimmed mean then counts bits
        TrimmedMean().combine(mean, q, payloads, np.eye(3), trim=1)
    return [one.tobytes() for one in (*numbers, mean.numpy())]


@pytest.mark.slow
@pytest.mark.parametrize("compressor", ALL, ids=repr)
def test_payloads_in_a_file_answer_as_those_in_memory_do(compressor: Compressor) -> None:
    payloads = [compressor.compress(gaussian(300, seed=seed), rng(seed)) for seed in range(3)]
    overflow = Overflow(limit=0)
    put = [overflow.put(_update(node, payload)) for node, payload in enumerate(payloads)]
    got = [update.payloads[0] for update in put]
    assert any(isinstance(one.body, memoryview) for one in got) or not any(p.body for p in payloads)
    assert _answers(compressor, got) == _answers(compressor, [replace(one) for one in payloads])


def test_replies_stay_in_memory_where_the_disk_is_full(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    tried = []

    def full(**_: object) -> None:
        tried.append(1)
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("tempfile.NamedTemporaryFile", full)
    overflow, update = Overflow(limit=0), _update(1, L1Sign().compress(gaussian(99)))
    with caplog.at_level("WARNING", logger="flwr"):
        assert overflow.put(update) is update and overflow.put(replace(update, node_id=2)).payloads == update.payloads
    assert len(tried) == 1 and "packed replies stay in memory" in caplog.text and "No space left" in caplog.text


def test_the_limit_counts_bytes() -> None:
    payload = L1Sign().compress(gaussian(800))  # 100 bytes
    overflow = Overflow(limit=250)
    put = [overflow.put(_update(node, payload, payload)) for node in range(3)]
    assert put[0].payloads[0] is payload and put[1].payloads[0] is not payload
    assert [type(update.payloads[0].body) for update in put] == [type(payload.body), memoryview, memoryview]
    assert [update.payloads for update in put] == 3 * [(payload, payload)]
