"""Spent privacy only grows, whatever becomes of the rounds that spent it."""

import contextlib
import json
import shutil

import pytest
from flwr.serverapp import exception

from flwr_robustcomp import ConfigurationError
from flwr_robustcomp.checkpoints import roll_back
from flwr_robustcomp.checkpoints.lock import locked
from flwr_robustcomp.checkpoints.spending import ledger_path
from flwr_robustcomp.errors import QuorumError
from tests.checkpoints.wards import Crash, Wards, failing_disk, needs_accountant

BUDGET = 6
KINDS = [pytest.param("server", marks=needs_accountant), "nodes"]


def private(kind, **options):
    return Wards(3, {"policy": {"patience": 1}}, privacy=kind, budget=BUDGET, **options)


def published(wards, folder, rounds=20, crash_in=None):
    """Return how many models a start publishes."""
    server, seen = wards.server(folder), []

    def watch(round_, arrays):
        seen.append(round_ and not server.strategy.reports[-1].skipped)
        if round_ == crash_in:
            raise Crash

    with contextlib.suppress(Crash, QuorumError, getattr(exception, "PrivacyBudgetExhausted", Crash)):
        wards.start(server, rounds, watch=watch)
    return sum(seen)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("every", "to"), [(1, None), (3, None), (5, 0)])
def test_rounds_that_were_not_saved_stay_spent(kind, every, to, tmp_path):
    wards = private(kind, every=every)
    assert published(wards, tmp_path, crash_in=4) == 4
    roll_back(tmp_path, to)
    assert published(wards, tmp_path) == BUDGET - 4


@pytest.mark.parametrize("kind", KINDS)
def test_all_branches_share_one_budget(kind, tmp_path):
    wards = private(kind)
    assert published(wards, tmp_path, 3) == 3
    branch = roll_back(tmp_path, 1).abandoned
    assert published(wards, tmp_path, 2) == published(wards, branch, 4) == 1
    twig = roll_back(branch, 3).abandoned
    with locked(tmp_path), pytest.raises(ConfigurationError, match="in use"):
        published(wards, twig)
    assert [published(wards, folder) for folder in (twig, branch, tmp_path)] == [1, 0, 0]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("ledger", ["missing", "older"])
def test_a_checkpoint_that_has_spent_more_than_the_ledger_counts(kind, ledger, tmp_path):
    wards, path = private(kind), ledger_path(tmp_path)
    published(wards, tmp_path, 1)
    older = path.read_bytes()
    published(wards, tmp_path, 4)
    path.unlink()
    if ledger == "older":
        path.write_bytes(older)
    roll_back(tmp_path, 2)
    assert published(wards, tmp_path) == BUDGET - 4


@needs_accountant
def test_a_branch_knows_the_spending_without_a_ledger_and_after_a_move(tmp_path):
    wards, folder = private("server", every=2), tmp_path / "run"
    published(wards, folder, crash_in=3)
    branch = roll_back(folder, 0).abandoned
    assert published(wards, shutil.copytree(branch, tmp_path / "moved")) == BUDGET - 3
    published(wards, folder, 2)
    ledger_path(folder).unlink()
    assert published(wards, branch) == BUDGET - 5


@needs_accountant
def test_a_model_whose_cost_cannot_be_written_is_not_published_and_its_round_is_repeated(tmp_path):
    wards, seen = private("server", every=9), []
    server = wards.server(tmp_path)
    with contextlib.ExitStack() as stack, pytest.raises(ConfigurationError, match="writable"):

        def watch(round_, arrays):
            seen.append(round_)
            if round_ == 1:
                stack.enter_context(failing_disk("full", after=0))

        wards.start(server, 3, watch=watch)
    assert seen == [0, 1]
    wards.start(server, 3)
    assert server.strategy.accountant.num_releases == 4


@pytest.mark.parametrize("content", [b"", b"{}", json.dumps({"format": 2}).encode(), b'{"format": 1, "replies": {"7": -1}}'])
def test_a_ledger_that_cannot_be_read_is_refused_and_kept(content, tmp_path):
    ledger_path(tmp_path).write_bytes(content)
    with pytest.raises(ConfigurationError, match="privacy-spent") as caught:
        private("nodes").run(tmp_path, 1)
    assert str(caught.value).isprintable() and [path.read_bytes() for path in tmp_path.iterdir()] == [content]
