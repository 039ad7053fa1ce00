"""A stateful property test: rounds, bugs, crashes, full disks, rollbacks and resumes, in a seeded random order.

`Operator` has a method for each step, and its invariants are the methods ``check_*``. A failure prints the steps so far.
"""

import contextlib
import itertools
import logging
import math
import random
import re
import shutil
from collections import Counter
from dataclasses import dataclass, field, replace
from pathlib import Path

import pytest
from flwr.serverapp import exception
from typer.testing import CliRunner

from flwr_robustcomp import ConfigurationError
from flwr_robustcomp.checkpoints import read_snapshot, roll_back
from flwr_robustcomp.checkpoints.snapshot import CHECKPOINT_FILE
from flwr_robustcomp.cli import app
from flwr_robustcomp.clients import LocalPrivacy
from flwr_robustcomp.errors import QuorumError
from flwr_robustcomp.randomness import seeded_python
from flwr_robustcomp.wire.flower import LOG
from tests.checkpoints.wards import FIRST, HAS_ACCOUNTANT, RATES, Crash, Wards, failing_disk
from tests.support.effort import effort, in_turn
from tests.support.platforms import split_command

TRUSTED = "{partition-0.trusted = true}"
SPENT = getattr(exception, "PrivacyBudgetExhausted", QuorumError)

APPS = [
    Wards(3, {"strategy": {"trim": 1, "roster": TRUSTED}}),
    Wards(5, {"strategy": {"trim": 2, "roster": TRUSTED}, "policy": {"patience": 2}}, every=3, privacy="nodes"),
    Wards(4, {"strategy": {"roster": TRUSTED}, "policy": {"quorum": 1.0, "patience": 2}}, keep=3, every=2),
    Wards(4, {"strategy": {"roster": TRUSTED}, "policy": {"quorum": 4, "patience": 2}}, keep=4),
    Wards(6, {"strategy": {"trim": 1, "roster": TRUSTED}}, sampled=3, every=2),
    Wards(3, {"strategy": {"trim": 1}}, every=3, privacy="server" if HAS_ACCOUNTANT else "", budget=30),
]


@dataclass(frozen=True)
class Command:
    """A command that the log printed, in a round."""

    words: tuple
    round_: int

    @property
    def to(self):
        return int(self.words[self.words.index("--to") + 1])

    @property
    def sites(self):
        keys = [key for option, key in itertools.pairwise(self.words) if option == "--without"]
        return {int(key.removeprefix("partition-")) % FIRST for key in keys}


@dataclass
class Branch:
    """What the operator expects of a folder: its models by round, the sites that are out, and its printed commands."""

    folder: Path
    models: dict = field(default_factory=dict)
    left_out: set = field(default_factory=set)
    commands: list = field(default_factory=list)


def cli(*words):
    result = CliRunner().invoke(app, [str(word) for word in words], catch_exceptions=False)
    assert result.exit_code == 0, result.output


def model_in(path):
    return read_snapshot(path).records["model"]["arrays"]["w"].data


class Operator(logging.Handler):
    """Runs an app, reads its log, and keeps track of what must be true."""

    def __init__(self, wards, scratch, seed):
        super().__init__()
        self.wards = replace(wards, bugs={}, trained=[])
        self.rng = random.Random(seed)
        self.copies = (scratch / f"copy-{number}" for number in itertools.count())
        self.branch = Branch(scratch / "the run")
        self.branches = [self.branch]
        self.server = None
        self.ever_faulty = set()
        self.published = 0  # models, over all branches
        self.replies = Counter()  # that went into those, by node
        self.printed = None  # while the app runs: each command, with a copy of the folder at that moment
        self.disk = None

    # -- invariants -------------------------------------------------------------------------------------------------------

    def check_command(self, command, copy):
        """A command leaves out no sound site and works as soon as it is printed, and then the run trains on."""
        assert command.sites <= self.ever_faulty
        self.try_out(command, copy)

    def check_branch(self):
        """After every step, each kept round has the model of this branch, and every command's round is among them."""
        folder = self.branch.folder
        position = roll_back(folder)
        assert model_in(folder / CHECKPOINT_FILE) == self.branch.models[position.round_]
        for round_ in position.kept:
            assert model_in(folder / f"round-{round_}.npz") == self.branch.models[round_], f"round {round_} is stale"
        assert {command.to for command in self.branch.commands} <= {*position.kept, position.round_}

    def check_round(self, report, grid):
        """A site that is left out counts in no round, and spent privacy covers all that was ever published."""
        assert not self.branch.left_out & {node - FIRST for node in report.kept}
        if self.wards.privacy == "server":
            assert self.published <= self.server.strategy.accountant.num_releases <= self.wards.budget
        if self.wards.privacy == "nodes":
            for node, replies in self.replies.items():
                assert replies <= grid.node_states()[node][LocalPrivacy.record]["replies"]

    def check_rollback(self, before, to, left_out):
        """A rollback is whole or has not happened, and loses no round. Return whether it has happened."""
        after = roll_back(self.branch.folder)
        if after == before:
            return False
        assert (after.round_, after.kept) == (to, [round_ for round_ in before.kept if round_ < to])
        assert len(after.without) >= len(left_out)
        if to != before.round_:
            aside = roll_back(self.last_aside())
            assert (aside.round_, aside.kept) == (before.round_, [round_ for round_ in before.kept if round_ > to])
        return True

    def try_out(self, command, copy=None):
        """Run a command on a copy of the folder, by default as it is now, and train the sites that remain."""
        copy = copy or self.copy()
        cli("rollback", copy, *command.words[2:])
        wards = replace(self.wards, bugs=dict.fromkeys(command.sites, "nan"), trained=[])
        with contextlib.suppress(SPENT):
            reports = wards.run(copy, command.to + 2)
            assert [report.round_ for report in reports] == [command.to + 1, command.to + 2]
            assert all(report.quorum and not report.rejected for report in reports)

    # -- steps ------------------------------------------------------------------------------------------------------------

    def train(self, fault=None):
        """Start the app for a few rounds, as a new process or on the last object."""
        if self.server is None or self.rng.random() < 0.6:
            self.server = self.wards.server(self.branch.folder)
        done = roll_back(self.branch.folder).round_ if self.branch.models else 0
        last = done + self.rng.randint(2, 6)
        crash_in = self.rng.randint(done + 1, last) if fault == "evaluation" else None
        grid = self.wards.grid()
        self.branch.commands = [command for command in self.branch.commands if command.round_ <= done]
        self.wards.trained.clear()

        def watch(round_, arrays):
            self.branch.models[round_] = arrays["w"].data
            if round_:
                report = self.server.strategy.reports[-1]
                self.published += not report.skipped
                self.replies.update(report.kept)
                self.check_round(report, grid)
            if round_ == crash_in:
                raise Crash

        self.printed = {}
        try:
            with self.failing(fault, 20):
                self.wards.start(self.server, last, grid, watch)
        except QuorumError:
            assert self.wards.trained, "the failures of an earlier start have ended this one"
        except SPENT:
            pass
        printed, self.printed = self.printed, None
        for command, copy in printed.values():
            self.branch.commands.append(command)
            self.check_command(command, copy)

    def train_until_a_fault(self):
        self.train(self.rng.choice(["evaluation", "crash", "full"]))

    def break_a_site(self):
        site = self.rng.choice([0, self.rng.randrange(self.wards.sites)])
        self.wards.bugs = {site: self.rng.choice([bug for bug in RATES if bug])}
        self.ever_faulty.add(site)
        self.train(self.rng.choice([None, None, "evaluation"]))

    def follow_a_command(self):
        if not self.branch.commands:
            self.break_a_site()
        else:
            command = self.rng.choice(self.branch.commands)
            self.go_back(command.to, command.sites, command.words[2:])

    def go_back_anywhere(self):
        position = roll_back(self.branch.folder)
        to = self.rng.choice([*position.kept, position.round_])
        self.go_back(to, set(), ["--to", to])

    def go_back(self, to, sites, options):
        before = roll_back(self.branch.folder)
        with self.failing(self.rng.choice([None, "crash", "full"]), 24):
            cli("rollback", self.branch.folder, *options)
        if not self.check_rollback(before, to, self.branch.left_out | sites):
            return
        branch = self.branch
        if to != before.round_:
            self.branches.append(Branch(self.last_aside(), dict(branch.models), set(branch.left_out)))
        branch.left_out |= sites
        branch.commands = [command for command in branch.commands if command.round_ <= to]
        self.wards.bugs = {site: bug for site, bug in self.wards.bugs.items() if site in branch.left_out}
        self.train()

    def mistype_a_node(self):
        before = roll_back(self.branch.folder)
        with pytest.raises(ConfigurationError, match="partition-0"):
            cli("rollback", self.branch.folder, "--without", self.rng.choice([999, "partition-9"]))
        assert roll_back(self.branch.folder) == before

    def readmit_all(self):
        roll_back(self.branch.folder, readmit=roll_back(self.branch.folder).without)
        self.branch.left_out.clear()

    def resume_another_branch(self):
        self.branch = self.rng.choice(self.branches)
        self.server = None
        self.train()

    def play(self, count):
        steps = [self.train, self.train_until_a_fault, self.mistype_a_node, self.readmit_all, self.resume_another_branch]
        steps += 2 * [self.break_a_site, self.follow_a_command, self.go_back_anywhere]
        for step in [self.train, *self.rng.choices(steps, k=count)]:
            print(step.__name__, "in", self.branch.folder.name, "with", self.wards.bugs)
            step()
            self.check_branch()

    # -- tools ------------------------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def failing(self, fault, within):
        """Let the disk fail within so many calls if ``fault`` is one of its faults, and survive that."""
        after = self.rng.randrange(within) if fault in ("crash", "full") else math.inf
        try:
            with failing_disk(fault, after) as self.disk:
                yield
        except Crash:
            pass
        except ConfigurationError:
            if not self.disk.failed:
                raise

    def emit(self, record):
        """Note the commands in a line of the running app's log."""
        for text in re.findall("robustcomp (rollback .*)", record.getMessage()):
            if self.printed is not None and text not in self.printed:
                self.disk.paused = True
                self.printed[text] = Command(tuple(split_command(text)), self.wards.trained[-1][0]), self.copy()
                self.disk.paused = False

    def copy(self):
        return shutil.copytree(self.branch.folder, next(self.copies), ignore=shutil.ignore_patterns("abandoned*"))

    def last_aside(self):
        return max(self.branch.folder.glob("abandoned-*"), key=lambda folder: int(folder.name.split("-")[1]))


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "wards"), in_turn(range(effort(6, 300)), APPS))
def test_an_operator_can_follow_the_log_through_any_faults(seed, wards, tmp_path):
    operator = Operator(wards, tmp_path, seed)
    LOG.addHandler(operator)
    try:
        with seeded_python(seed, "sample"):
            operator.play(12)
    finally:
        LOG.removeHandler(operator)
