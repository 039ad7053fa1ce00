"""An incident has one command, which leaves out the sites that changed when it began, or none if that is unclear."""

import re

import numpy as np
import pytest
import torch

from flwr_robustcomp import Checkpointed, ConfigurationError, Identity
from flwr_robustcomp.strategies.monitoring.changes import RECENT, Change, ChangeWatch, Incident
from flwr_robustcomp.strategies.monitoring.diagnostics import NodeWatch
from flwr_robustcomp.strategies.monitoring.symptoms import Evidence, Move
from flwr_robustcomp.strategies.nodes.ledger import LEDGER_RECORD
from tests.support.effort import effort
from tests.support.rounds import MODEL, answer, ask
from tests.support.sites import FIRST, Site, Sites
from tests.support.weighted_rounds import similar, strategy_of

TRUSTED = {"strategy": {"roster": "{partition-0.trusted = true}"}}
RUINOUS = [{"shift": 1}, {"rate": 100}, {"rate": -1}, {"scale": 255}]


def commands(sites, folder):
    """Return a run's reports, and the distinct commands in its log as (round, left-out sites)."""
    strategy, _ = sites.run(wrap=lambda strategy: Checkpointed(strategy, folder, keep=8))
    log = "\n".join(f"{report.roster_warning}\n{report.alarm}" for report in strategy.reports)
    found = re.findall(r"robustcomp rollback .* --to (\d+)(.*)", log)
    return strategy.reports, {(int(to), *re.findall(r"--without partition-(\d+)", rest)) for to, rest in found}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(effort(4, 80)))
def test_a_trusted_site_that_ruins_the_model_is_the_only_one_in_the_only_command(seed, tmp_path):
    rng = np.random.default_rng(seed)
    onset = int(rng.integers(5, 9))
    odd = {0: Site(**RUINOUS[seed % 4], rounds=range(onset, 99)), 1: Site(turned=True)}
    sizes = (600, *[100] * rng.integers(4, 7))
    sites = Sites(odd, sizes, TRUSTED, rounds=onset + 5, seed=seed, nodes_evaluate=seed % 3 == 0)
    assert commands(sites, tmp_path)[1] == {(onset - 1, "0")}


@pytest.mark.slow
def test_if_most_sites_share_a_bug_the_command_leaves_nobody_out(tmp_path):
    reports, printed = commands(Sites(dict.fromkeys(range(4), Site(shift=1, rounds=range(6, 99))), rounds=10), tmp_path)
    assert printed == {(5,)}
    assert not any("partition" in (report.alarm or "") for report in reports)


@pytest.mark.slow
def test_a_site_that_may_only_have_other_data_gets_no_command(tmp_path):
    reports, printed = commands(Sites({1: Site(shift=1, rounds=range(4, 99))}, rounds=8), tmp_path)
    assert [(finding.node, finding.level) for finding in reports[-1].findings] == [(FIRST + 1, "unusual")]
    assert not printed


def aggregated(factors):
    """Return a strategy after a round for each row of ``factors`` on three nodes' steady updates, resumed before the last."""
    strategy, rows = strategy_of(trim=0), torch.from_numpy(similar(3)).float()
    for round_, of_round in enumerate(factors, 1):
        if round_ == len(factors):
            state = strategy.state()
            strategy = strategy_of(trim=0)
            strategy.restore(state)
        replies = zip(ask(strategy, 3, MODEL, round_), of_round, rows, strict=True)
        strategy.aggregate_train(round_, [answer(request, factor * row, Identity()) for request, factor, row in replies])
    return strategy


@pytest.mark.parametrize(
    ("last", "changed"),
    [((-2, 1, 1), [(FIRST,)]), ((2, 4, 1), [(FIRST + 1,)]), ((9, 9, 9), [()]), ((3, 1.5, 1.5), []), ((0.1, 1, 1), [])],
    ids=["turned", "longer", "all longer", "a little longer", "shorter"],
)
def test_an_update_is_compared_with_its_nodes_own_past_also_after_a_resume(last, changed):
    watch = aggregated([*[(2, 1, 1)] * 3, last]).history.monitor.changes
    assert [change.nodes for change in watch.changes] == changed


def test_damaged_changes_in_a_checkpoint_are_refused():
    strategy = aggregated([(2, 1, 1)] * 2)
    state = strategy.state()
    state[LEDGER_RECORD]["changes"] = '{"norms": {"1": [0.0]}}'
    with pytest.raises(ConfigurationError, match="changes"):
        strategy.restore(state)


def test_the_pair_that_release_0_6_stored_for_a_collapse_opens_as_an_incident():
    from_checkpoint = NodeWatch.model_validate_json('{"collapse": [3, 5]}')
    assert from_checkpoint.collapse == Incident(good_round=3, latest_round=5)


def watched(*pulls):
    watch = ChangeWatch()
    for round_, of_round in enumerate(pulls, 1):
        moves = {node: Move(norm, weight * norm) for node, (weight, norm) in enumerate(of_round)}
        watch.update(round_, Evidence(fresh=[*moves], moves=moves))
    return watch


def test_a_change_counts_only_if_it_moves_the_model_and_is_forgotten_in_time():
    calm = [(1, 1)] * 4
    assert not watched([*calm, (0.01, 1)], [*calm, (0.01, 9)]).changes
    assert watched([*calm, (1, 1)], *[[*calm, (1, 9)]] * (RECENT + 1)).changes == [Change(2, (4,), 9)]
    assert not watched([*calm, (1, 1)], *[[*calm, (1, 9)]] * (RECENT + 2)).changes


def test_a_heavy_node_that_joins_may_be_sound_and_is_a_suspect_only_once_it_changes():
    calm = [(1, 1)] * 4
    joined = Incident.traced(3, 1, watched(calm, [*calm, (1, 9)], [*calm, (1, 9)]))
    assert (joined.good_round, joined.suspects, joined.newcomers) == (1, (), (4,))
    changed = Incident.traced(3, 2, watched(calm, [*calm, (1, 9)], [*calm, (1, 30)]))
    assert (changed.good_round, changed.suspects) == (2, (4,))
    assert not watched(calm[:1], calm).changes


@pytest.mark.parametrize(
    ("changes", "far_out", "good", "suspects"),
    [
        ([(9, (1,), 5), (10, (2,), 3), (11, (), 50)], (), 8, (1,)),
        ([(9, (1,), 5), (10, (2,), 6)], (), 8, ()),
        ([(3, (1,), 5)], (), 10, ()),
        ([(9, (1,), 5)], (2,), 8, (1,)),
        ([(12, (), 5)], (2, 3), 11, (2, 3)),
    ],
    ids=["reactions", "two plausible causes", "an old change", "far out on a spoilt model", "far out on a good one"],
)
def test_the_first_change_names_the_suspects_unless_another_outweighs_it(changes, far_out, good, suspects):
    incident = Incident.traced(12, 10, ChangeWatch(changes=[Change(*change) for change in changes]), far_out)
    assert (incident.good_round, incident.suspects) == (good, suspects)
