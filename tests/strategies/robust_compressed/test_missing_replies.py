"""Nodes that fail or send garbage in every round cost their replies: the default recipe goes on without them."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, RecordDict
from flwr.clientapp import ClientApp
from flwr.clientapp.typing import ClientAppCallable
from hypothesis import given, settings
from hypothesis import strategies as st

from flwr_robustcomp import CompressionMod, QuorumError, to_arrays
from flwr_robustcomp.compressors import Compressor, Drive, Identity, L1Sign
from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.filters import Beside, NormClipping, Spectral, Vectors
from flwr_robustcomp.filters.base import fitted, trim_of
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.strategies import Arrivals, NormThreshold, Policy, Reason, Rejection, RobustCompressed
from tests.support.apps import app, minus
from tests.support.effort import effort
from tests.support.rounds import MODEL, SAMPLING, answer, answers, updates

ROUNDS = 14
"""Longer than the policy's patience."""

D = Layout.of(MODEL).dim
STEP = {name: 0.1 * tensor for name, tensor in MODEL.items()}


def _app(compressor: Compressor, spoilt: int, fault: str) -> ClientApp:
    def spoil(message: Message, context: Context, call_next: ClientAppCallable) -> Message:
        if int(str(context.node_config["partition-id"])) >= spoilt:
            return call_next(message, context)
        if fault == "error":
            raise ValueError("out of memory")
        return Message(RecordDict({"arrays": ArrayRecord()}), reply_to=message)

    return app(lambda w: minus(w, STEP), [spoil, CompressionMod(compressor)])


def _skipped(nodes: int, spoilt: int, trim: int | float, fault: str) -> list[str]:
    strategy = RobustCompressed(compressor=Drive(), trim=trim, **SAMPLING)
    strategy.start(InProcessGrid(_app(Drive(), spoilt, fault), nodes), to_arrays(MODEL), num_rounds=ROUNDS)
    assert len(strategy.reports) == ROUNDS
    return [report.skipped for report in strategy.reports if report.skipped is not None]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("nodes", "spoilt", "fault"), [(3, 1, "garbage"), (3, 1, "error"), (5, 1, "error"), (7, 2, "garbage"), (10, 2, "error")]
)
def test_a_share_goes_on_with_the_replies_that_came(nodes: int, spoilt: int, fault: str) -> None:
    assert not _skipped(nodes, spoilt, 0.2, fault)


@pytest.mark.slow
@pytest.mark.parametrize(("nodes", "spoilt"), [(5, 1), (7, 2)])
def test_a_count_is_spent_by_senders_of_garbage(nodes: int, spoilt: int) -> None:
    assert not _skipped(nodes, spoilt, spoilt, "garbage")


def test_a_count_is_not_spent_by_nodes_that_fail() -> None:
    strategy = RobustCompressed(compressor=Drive(), trim=2, filters="directions", **SAMPLING)
    with pytest.raises(QuorumError, match="None of the 3 rounds"):
        strategy.start(InProcessGrid(_app(Drive(), 1, "error"), 7), to_arrays(MODEL), num_rounds=3)
    assert {report.skipped for report in strategy.reports} == {"'directions' with trim 2 needs at least 7 updates, got 6"}


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [2, 3, 4])
def test_small_federations_train_with_the_defaults_and_two_nodes_get_one_warning(nodes, caplog):
    assert not _skipped(nodes, 0, 0.2, "error")
    assert sum(record.levelname == "WARNING" and "fraction_evaluate" not in record.msg for record in caplog.records) == (
        nodes == 2
    )


@pytest.mark.parametrize("arrivals", [Arrivals(), Arrivals(deadline=1.0)], ids=["default", "deadline"])
@pytest.mark.parametrize(("nodes", "replies"), [(3, 3), (4, 4), (4, 3), (5, 4), (6, 5)])
def test_a_reversed_update_is_dropped_among_few_nodes_even_if_one_is_late(nodes, replies, arrivals):
    strategy = RobustCompressed(compressor=Identity(), arrivals=arrivals, **SAMPLING)
    sent = [1 + 0.1 * noise for noise in updates(nodes)]
    strategy.aggregate_train(1, answers(strategy, [-sent[0], *sent[1:]], Identity())[:replies])
    report = strategy.reports[-1]
    assert (report.skipped, list(report.trimmed)) == (None, [1000])


@pytest.mark.parametrize("d", [10, 1000])
@pytest.mark.parametrize("m", [3, 4])
def test_honest_noise_rarely_stands_out_among_few_nodes(m, d):
    rounds = np.random.default_rng(0).standard_normal((100, m, d))
    assert sum(len(Spectral().combine(Vectors.of_gram(x @ x.T, Beside(dimension=d)), 1)) < m for x in rounds) <= 10


@pytest.mark.parametrize("m", range(1, 30))
@pytest.mark.parametrize("share", [0.1, 0.2, 0.34, 0.49])
def test_fitted_filters_have_what_they_need_and_no_larger_trim_would(m: int, share: float) -> None:
    filters = [NormClipping(share), Spectral(share)]
    fit = fitted(filters, m)
    for one, own in zip(fit, filters, strict=True):
        assert isinstance(one.trim, int) and m >= (one.least(one.trim) if one.trim else 1)
        assert one.trim == trim_of(share, m) or m < own.least(one.trim + 1)
    assert fitted([NormClipping(3), Spectral(3)], m) == [NormClipping(3), Spectral(3)]


def test_a_filter_without_a_trim_gets_the_strategys() -> None:
    strategy = RobustCompressed(compressor=L1Sign(), trim=2, filters=[NormClipping(1), Spectral(slack=5.0)])
    assert strategy.filters == (NormClipping(1), Spectral(2, slack=5.0))
    assert RobustCompressed(compressor=L1Sign(), trim=2, filters=Spectral(slack=5.0)).filters == (Spectral(2, slack=5.0),)


def test_senders_of_garbage_spend_no_trim_of_a_sample_that_they_are_not_in() -> None:
    strategy = NormThreshold(compressor=Identity(), trim=4, policy=Policy(quarantine_after=3), fraction_train=0.1)
    for _ in range(3):
        rejected = [Rejection(node, Reason.WIRE, "garbage") for node in (1000, 1001, 1002, 1003)]
        strategy.ledger.enter(0, {1000, 1001, 1002, 1003}, [], rejected)
    grid = InProcessGrid(ClientApp(), 100)
    strategy.min_train_nodes = 10
    messages = list(strategy.configure_train(1, to_arrays(MODEL), ConfigRecord(), grid))
    assert len(messages) == 10
    liars = [torch.full((D,), 1e6)] * 2
    replies = [answer(r, x, Identity()) for r, x in zip(messages[:8], [*updates(6), *liars], strict=True)]
    strategy.aggregate_train(1, replies)
    assert strategy.reports[-1].skipped == "trimming 4 needs more than 8 accepted replies, got 8"


def test_a_filter_that_would_work_against_nobody_skips_the_round() -> None:
    strategy = RobustCompressed(compressor=Identity(), filters="spectral", **SAMPLING)
    replies = answers(strategy, updates(5), Identity())
    strategy.aggregate_train(1, replies[:2])
    assert strategy.reports[-1].skipped == "'spectral' with trim 1 needs at least 3 updates, got 2"


def test_the_report_says_that_filters_were_weakened() -> None:
    strategy = RobustCompressed(compressor=Identity(), filters="directions", **SAMPLING)
    replies = answers(strategy, updates(7), Identity())
    _, metrics = strategy.aggregate_train(1, replies[:6])
    assert strategy.reports[-1].weakened == "directions for 1 of 2"
    assert metrics is not None and metrics["robustcomp.weakened"] == 1
    _, metrics = strategy.aggregate_train(1, replies)
    assert strategy.reports[-1].weakened is None and metrics is not None and "robustcomp.weakened" not in metrics


def test_weakened_filters_are_a_warning_once(caplog: pytest.LogCaptureFixture) -> None:
    strategy = RobustCompressed(compressor=Identity(), filters="directions", **SAMPLING)
    replies = answers(strategy, updates(7), Identity())
    with caplog.at_level("INFO", logger="flwr"):
        for came in (6, 6, 7, 6):
            strategy.aggregate_train(1, replies[:came])
    assert [one.levelname for one in caplog.records if "too few replies" in one.getMessage()] == ["WARNING", "INFO", "WARNING"]


@pytest.mark.slow
@pytest.mark.parametrize("trim", [4, 0.2], ids=["count", "share"])
@settings(max_examples=effort(15, 30), deadline=None)
@given(
    names=st.sampled_from(
        ["sign-guard+spectral", "sign-guard+multi-krum", "length+directions", "flame+norm", "sign-guard+flame"]
    ),
    sizes=st.lists(st.sampled_from([0.0, 1.0, 1.1, 8.0, 1e4]), min_size=20, max_size=20),
    positive=st.lists(st.sampled_from([0.1, 0.5, 0.9]), min_size=20, max_size=20),
)
def test_no_data_can_hold_up_a_run_whose_replies_are_enough(
    trim: float, names: str, sizes: list[float], positive: list[float]
) -> None:
    strategy = RobustCompressed(compressor=Identity(), filters=names, trim=trim, length_screen=None, **SAMPLING)
    strategy.check_nodes(20)
    draws = np.random.default_rng(0).random((20, D))
    rows = np.where(draws < np.array(positive)[:, None], 1.0, -1.0) * np.array(sizes)[:, None]
    strategy.aggregate_train(1, answers(strategy, list(torch.from_numpy(rows).float()), Identity()))
    assert strategy.reports[-1].skipped is None


def test_a_count_fits_what_an_earlier_filter_has_left() -> None:
    strategy = RobustCompressed(compressor=Identity(), filters="sign-guard+spectral", trim=4, length_screen=None, **SAMPLING)
    rows = torch.ones(20, D)
    rows[9:15] *= 100.0
    rows[15:] *= 0.01  # nine have a plausible length
    replies = answers(strategy, list(rows), Identity())
    strategy.aggregate_train(1, replies)
    assert strategy.reports[-1].skipped is None
    assert strategy.reports[-1].weakened == "spectral for 3 of 4" and strategy.norm_bound(20) == 1.0
    strategy.aggregate_train(1, replies[:10])
    assert strategy.reports[-1].skipped == "'spectral' with trim 4 needs at least 11 updates, got 9"  # too few came


@pytest.mark.parametrize(("longer", "screen", "kept"), [(20, "auto", 2), (1000, "auto", 1), (20, 5, 1)])
def test_of_two_nodes_the_larger_is_screened_only_if_it_blows_up(longer, screen, kept):
    strategy = RobustCompressed(compressor=Identity(), length_screen=screen, **SAMPLING)
    (update,) = updates(1)
    strategy.aggregate_train(1, answers(strategy, [update, longer * update], Identity()))
    assert len(strategy.reports[-1].kept) == kept
