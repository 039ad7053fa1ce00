"""By default one silent node costs a few minutes at most, and no honest node is left out for being somewhat slower."""

from __future__ import annotations

import math

import pytest
from flwr.app import Error, Message
from hypothesis import given, settings
from hypothesis import strategies as st

from flwr_robustcomp import Arrivals, CompressionMod, to_arrays
from flwr_robustcomp.compressors import Identity
from flwr_robustcomp.strategies import NormThreshold, RoundReport
from tests.strategies.streaming.slow_grid import Clock, Delay, SlowGrid
from tests.support.apps import app
from tests.support.effort import effort
from tests.support.rounds import MODEL, SAMPLING

POLLS = 1.05
"""Looking for replies lengthens a round by a twentieth at most."""


def _rounds(
    clock: Clock, delay: Delay, nodes: int, rounds: int, arrivals: Arrivals | None = None, grid: type[SlowGrid] = SlowGrid
) -> list[RoundReport]:
    """Return the reports of a run whose Grid is polled, as a deployment's."""
    strategy = NormThreshold(compressor=Identity(), arrivals=arrivals, **SAMPLING)
    own = app(lambda w: w, [CompressionMod(Identity())])
    with grid(clock, delay, own, nodes, polled=True) as polled:
        strategy.start(polled, to_arrays(MODEL), num_rounds=rounds)
    return strategy.reports


@pytest.mark.slow
@given(
    honest=st.lists(st.floats(1.0, 9.0), min_size=3, max_size=12),
    liars=st.lists(st.sampled_from([0.0, 1.0, 50.0, math.inf]), max_size=12),
    unit=st.sampled_from([0.1, 1.0, 60.0]),
)
@settings(max_examples=effort(30, 150), deadline=None)
def test_a_minority_can_neither_hold_up_a_round_nor_shut_anybody_out(
    honest: list[float], liars: list[float], unit: float
) -> None:
    """Honest nodes are at most nine times as slow as each other. The others answer when they like, or never."""
    seconds = [unit * one for one in [*honest, *liars[: len(honest) - 1]]]
    with pytest.MonkeyPatch.context() as patch:
        clock = Clock(patch)
        (report,) = _rounds(clock, lambda _, i: seconds[i], len(seconds), 1)
    assert {1000 + i for i in range(len(honest))} <= set(report.kept)
    assert clock.now <= POLLS * max(60.0, 10 * POLLS * unit * max(honest))


def test_a_node_that_never_answers_costs_one_wait(clock: Clock, caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level("WARNING", logger="flwr"):
        reports = _rounds(clock, lambda _, i: math.inf if i == 3 else 10.0, 4, 20)
    assert [report.late for report in reports] == [(1003,)] * 20
    assert 100.0 + 19 * 10.0 <= clock.now <= POLLS * (POLLS * 100.0 + 19 * 10.0)
    assert 4 * reports[1].bytes_sent == 3 * reports[0].bytes_sent
    (line,) = {one.getMessage() for one in caplog.records if "straggler_factor" in one.getMessage()}
    assert "the round went on after 10" in line and "10 times what most nodes took" in line


class NoQueue(SlowGrid):
    """Fails when a node is sent a message while it works on another."""

    def push_messages(self, messages):
        busy_until = vars(self).setdefault("busy_until", {})
        ids = super().push_messages(messages)
        for message_id, message in zip(ids, messages, strict=True):
            if busy_until.get(message.metadata.dst_node_id, 0.0) > self._clock.now:
                pytest.fail("work was queued on a busy node")
            busy_until[message.metadata.dst_node_id] = self._due[message_id]
        return ids


@pytest.mark.slow
@given(
    seconds=st.lists(st.sampled_from([10.0, 10.0, 30.0, 70.0, 600.0]), min_size=1, max_size=13),
    arrivals=st.sampled_from([None, Arrivals(surplus=1), Arrivals(deadline=60.0), Arrivals(deadline=60.0, late="next")]),
)
@settings(max_examples=effort(12, 25), deadline=None, derandomize=True)
def test_no_work_is_queued_on_a_busy_node(seconds, arrivals):
    with pytest.MonkeyPatch.context() as patch:
        reports = _rounds(
            Clock(patch), lambda push, i: seconds[(push + i) % len(seconds)] if i else 10.0, 5, 6, arrivals, NoQueue
        )
    assert not any(report.rejected for report in reports)


@pytest.mark.slow
def test_a_slow_node_counts_in_every_round_once_it_is_fast(clock, caplog):
    strategy = NormThreshold(compressor=Identity())

    class QuickEvaluation(NoQueue):
        def push_messages(self, messages):
            slow = messages[0].metadata.message_type == "train" and clock.now < 1000
            self._delay = lambda _, i: 200.0 if slow and i == 3 else 10.0
            return super().push_messages(messages)

    with QuickEvaluation(clock, None, app(lambda w: w, [CompressionMod(Identity())]), 4, polled=True) as grid:
        strategy.start(grid, to_arrays(MODEL), 20)
    assert all(1003 in report.kept for report in strategy.reports[-3:])
    assert caplog.text.count("straggler_factor = 0") == 1


@pytest.mark.parametrize("times_slower", [11, 20])
def test_a_slow_node_is_in_as_many_rounds_as_the_limits_pay_for(clock, times_slower):
    reports = _rounds(clock, lambda _, i: 10.0 * times_slower if i == 3 else 10.0, 4, 30, grid=NoQueue)
    counted = [1003 in report.kept for report in reports]
    assert sum(counted) >= 0.85 * 30 * 9 / (times_slower - 1)
    assert any(counted[-3:])
    assert clock.now <= POLLS * POLLS * 30 * 100.0


@given(
    seconds=st.lists(st.sampled_from([0.0, 10.0, 95.0, 120.0, 400.0, math.inf]), min_size=1, max_size=7),
    slow=st.sampled_from([10.0, 150.0]),
)
@settings(max_examples=effort(12, 100), deadline=None, derandomize=True)
def test_late_attackers_prolong_a_run_no_further_than_the_limits(seconds, slow):
    """Of seven nodes, four are quick, one may be slow, and two reply when they like."""

    def delay(push, i):
        return {4: slow, 5: seconds[push % len(seconds)], 6: seconds[(push // 2) % len(seconds)]}.get(i, 10.0)

    with pytest.MonkeyPatch.context() as patch:
        clock = Clock(patch)
        reports = _rounds(clock, delay, 7, 12)
    assert all({1000, 1001, 1002, 1003} <= set(report.kept) for report in reports)
    assert clock.now <= POLLS * POLLS * 12 * 100.0


def test_a_node_that_sits_out_is_asked_if_the_round_lacks_a_majority(clock):
    """Two of five nodes fall silent while the slow one sits out."""
    silent_from = []

    class Watched(SlowGrid):
        def push_messages(self, messages):
            if len(messages) == 4 and clock.now > 2000 and not silent_from:
                silent_from.append(clock.now)
            return super().push_messages(messages)

    reports = _rounds(clock, lambda _, i: math.inf if silent_from and i < 2 else 300.0 if i == 4 else 10.0, 5, 36, grid=Watched)
    first = next(report for report in reports if 1000 in report.late)
    assert set(first.kept) == {1002, 1003, 1004}


def test_a_node_that_was_slow_once_is_in_every_round_after_its_late_reply(clock):
    reports = _rounds(clock, lambda push, i: 300.0 if (push, i) == (1, 3) else 10.0, 4, 30)
    counted = [1003 in report.kept for report in reports]
    assert counted == sorted(counted) and sum(counted) >= 8


def test_a_node_that_lost_its_message_is_asked_again_after_an_hour(clock):
    reports = _rounds(clock, lambda push, i: math.inf if (push, i) == (1, 3) else 1000.0, 4, 7)
    assert [bool(report.late) for report in reports] == [True] * 4 + [False] * 3


def test_an_error_of_the_superlink_is_no_sign_of_life(clock: Clock) -> None:
    """It answers after three minutes for a node that announces its reply and never uploads it."""

    class Superlink(SlowGrid):
        def _pull(self, wanted: list[str] | None) -> list[Message]:
            came = super()._pull(wanted)
            for reply in came:
                if reply.metadata.src_node_id == 1003:
                    vars(reply).update(_content=None, _error=Error(4, "never uploaded"))
            return came

    reports = _rounds(clock, lambda _, i: 180.0 if i == 3 else 60.0, 4, 10, grid=Superlink)
    assert [bool(report.rejected) for report in reports] == [True] * 3 + [False] * 7
    assert 3 * 180.0 + 7 * 60.0 <= clock.now <= POLLS * (3 * 180.0 + 7 * 60.0)


def test_without_a_factor_a_round_waits_for_stragglers(clock: Clock) -> None:
    (report,) = _rounds(clock, lambda _, i: 3000.0 if i == 3 else 10.0, 4, 1, Arrivals(straggler_factor=None))
    assert not report.late and clock.now >= 3000.0
