"""A deployment outlives its Byzantine, dead and late nodes, and its bytes are those that the strategy counts."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from benchmarks.harness.deployment.relay import RECORD_OVERHEAD
from tests.deployment.scenario import COORDINATES, PACKED, ROLES, ROUNDS, Outcome, play
from tests.simulations.kit import nothing_left_running
from tests.support.quickstart import ROBUST, run_in_process

pytestmark = pytest.mark.deployment

FRAME = 512
"""Bound on what Flower adds to an object that it sends: fields that hold ids of 64 hexadecimal digits and small numbers."""

HANDSHAKE = 2048
"""Bound on what a client sends in a TLS 1.3 handshake without a certificate of its own, and to say goodbye."""


@pytest.fixture(scope="module")
def outcome(tmp_path_factory: pytest.TempPathFactory) -> Outcome:
    folder: Path = tmp_path_factory.mktemp("deployment")
    with nothing_left_running(folder):
        return play(folder)


def test_the_run_ends(outcome: Outcome) -> None:
    assert outcome.status == "finished:completed", outcome.log
    assert sorted(outcome.accounts) == list(range(1, ROUNDS + 1))


def test_a_supernode_that_nobody_registered_is_turned_away(outcome: Outcome) -> None:
    assert outcome.stranger != 0


def test_the_log_names_who_was_trimmed_and_who_was_rejected(outcome: Outcome) -> None:
    poison, garbage = outcome.ids["poison"], outcome.ids["garbage"]
    for account in outcome.accounts.values():
        assert account["robustcomp.trimmed-nodes"] == [poison]
        assert garbage in account["robustcomp.rejected-nodes"]
    assert len(re.findall(rf"trimmed, with their norms: {poison} \(\d", outcome.log)) == ROUNDS
    assert len(re.findall(rf"rejected node {garbage} \(wire\): \w+", outcome.log)) == ROUNDS


def test_the_ledger_counts_every_rejection(outcome: Outcome) -> None:
    garbage = outcome.ids["garbage"]
    last = outcome.accounts[ROUNDS]
    place = last["robustcomp.rejections.nodes"].index(garbage)
    assert last["robustcomp.rejections.wire"][place] == ROUNDS


def test_a_dead_node_costs_its_reply_and_a_late_one_joins(outcome: Outcome) -> None:
    late = [node for account in outcome.accounts.values() for node in account.get("robustcomp.late-nodes", [])]
    assert late == [outcome.ids["doomed"]] and "error-reply" not in outcome.log
    kept = [outcome.accounts[round_]["robustcomp.kept"] for round_ in range(1, ROUNDS + 1)]
    assert kept[0] == 3  # first, second, doomed
    assert min(kept) >= 2  # doomed is dead, late perhaps not yet there
    assert kept[-1] == 3  # first, second, late
    assert "Sent successfully" in outcome.late_log


def test_the_accuracy_is_that_of_honest_nodes(outcome: Outcome, capsys: pytest.CaptureFixture[str]) -> None:
    recipe = {"compressor": "l1-sign", "error-feedback": False, "strategy.name": "norm-threshold", "strategy.trim": 1}
    config = {f"robustcomp.{key}": value for key, value in recipe.items()}  # as deployed; the default learns faster
    run_in_process(ROBUST, len(ROLES), num_server_rounds=ROUNDS, **config)
    honest = _accuracy(capsys.readouterr().out)
    assert honest > 0.85
    assert _accuracy(outcome.log) > honest - 0.06


def test_what_the_strategy_counted_crossed_the_socket(outcome: Outcome) -> None:
    """The first node's socket; docs/reference/deployment.md explains the parts."""
    for account in outcome.accounts.values():
        replies = account["robustcomp.kept"] + account["robustcomp.trimmed"] + 1  # garbage has bytes
        assert account["robustcomp.bytes-received"] == replies * PACKED
    traffic = outcome.traffic
    assert traffic.requests["push-messages"].messages == ROUNDS
    pushed = traffic.requests["push-object"]
    assert 0 <= pushed.body - ROUNDS * PACKED <= FRAME * pushed.messages
    assert pushed.messages <= 8 * ROUNDS  # a reply is an object, and so is every record, array and chunk in it
    assert traffic.versions == {"TLSv1.3"}
    handshakes = traffic.up - traffic.plain - RECORD_OVERHEAD * traffic.records
    assert 0 < handshakes <= HANDSHAKE * traffic.connections
    # All that it sent, polling for a minute included, is less than the bodies of dense replies would have been.
    assert traffic.up < ROUNDS * 4 * COORDINATES


def _accuracy(text: str) -> float:
    (found,) = re.findall(r"accuracy after the last round: ([\d.]+)", text)
    return float(found)
