"""A broken site gets one finding that names its bug, whatever else the run uses."""

import logging
import pickle
from dataclasses import replace

import numpy as np
import pytest
import torch
from flwr.client import NumPyClient
from flwr.server.strategy import FedAvg as OldFedAvg
from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping, FedAdam, FedAvg

from flwr_robustcomp import ConfigurationError, Identity, configured_mod, configured_strategy
from flwr_robustcomp.checkpoints import Checkpointed
from flwr_robustcomp.strategies.monitoring.monitor import Monitor
from flwr_robustcomp.strategies.monitoring.symptom_tracker import KINDS
from flwr_robustcomp.strategies.nodes.ledger import LEDGER_RECORD
from tests.docs.blocks import ROOT
from tests.support import old_apps
from tests.support.effort import effort, in_turn
from tests.support.rooted import play, steady
from tests.support.rounds import MODEL, answer, ask
from tests.support.sites import BUGS, FIRST, HONEST, START, Site, Sites
from tests.support.weighted_rounds import similar, strategy_of

UNTRAINED = Sites({2: BUGS["no training"]}, rounds=4)


def changes(strategy):
    """Return the findings in the order in which they arose or cleared."""
    return [finding for report in strategy.reports for finding in report.findings if finding.round_ == report.round_]


def named(strategy):
    return [(finding.node - FIRST, finding.kind) for finding in changes(strategy)]


@pytest.mark.slow
@pytest.mark.parametrize(("cause", "sampled"), in_turn(BUGS, [0, 5]))
def test_a_site_that_breaks_is_named_once_within_five_replies_with_its_bug(cause, sampled, caplog):
    caplog.set_level(logging.INFO, "flwr")
    strategy, _ = Sites({2: replace(BUGS[cause], rounds=range(4, 99))}, sampled=sampled, rounds=9 if sampled else 7).run()
    (finding,) = changes(strategy)
    assert finding.node == FIRST + 2 and cause in finding.causes and len(finding.causes) <= 3
    replied = [report.round_ for report in strategy.reports[3:] if finding.node in report.norms]
    assert replied[0] <= finding.since <= finding.round_ <= replied[:5][-1]
    assert strategy.reports[-1].findings == (finding,)
    assert caplog.text.count(str(finding)) == 1
    assert "partition-2" in caplog.messages[-1] and cause in caplog.messages[-1]  # the table at the end


def test_each_site_has_its_own_finding_which_clears_when_it_is_mended(caplog):
    odd = {0: BUGS["false size"], 1: Site(scale=255, rounds=range(1, 3)), 2: Site(rate=0, rounds=range(5, 99))}
    strategy, _ = Sites(odd, sizes=(100,) * 7, rounds=7).run()
    states = [(finding.node - FIRST, finding.since, finding.cleared) for finding in changes(strategy)]
    assert states == [(1, 1, False), (0, 1, False), (2, 5, False), (1, 1, True)]
    assert caplog.text.count("no longer looks") == 1
    assert [finding.node - FIRST for finding in strategy.reports[-1].findings] == [2, 0, 1]


def test_a_mended_site_with_unusual_data_is_no_longer_called_broken():
    strategy = strategy_of()
    for round_, factor in enumerate([100] * 3 + [-1] * 5, 1):
        rows = torch.from_numpy(similar(7) * np.array([factor, *[1] * 6])[:, None]).float()
        requests = ask(strategy, 7, round_=round_)
        strategy.aggregate_train(round_, [answer(*pair, Identity()) for pair in zip(requests, rows, strict=True)])
    assert [(finding.level, finding.cleared) for finding in changes(strategy)] == [("broken", False), ("unusual", False)]


def test_of_two_sites_neither_is_called_broken():
    strategy, _ = Sites({0: Site(rate=1e-3)}, sizes=(160, 160), rounds=4).run()
    assert [(finding.level, finding.kind) for finding in changes(strategy)] == [("unusual", "pair")]


def test_a_site_whose_training_diverges_is_named_although_its_replies_are_rejected():
    assert named(Sites({2: Site(rate=1e30)}, rounds=3).run()[0]) == [(2, "diverged")]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(effort(1, 10)))
def test_findings_change_no_weight(seed, monkeypatch):
    sites = Sites(dict(enumerate(BUGS.values())), sizes=(80,) * 15, sampled=7, rounds=effort(3, 8), seed=seed)
    watched, _ = sites.run()
    monkeypatch.setattr(Monitor, "judge", lambda monitor, report, validated: report)
    blind, _ = sites.run()
    assert changes(watched) and not changes(blind)
    assert [(r.step, r.survived) for r in watched.reports] == [(r.step, r.survived) for r in blind.reports]


class OwnLoop(FedAvg):
    def aggregate_train(self, server_round, replies):
        return super().aggregate_train(server_round, list(replies))

    def start(self, *args, **options):
        return super().start(*args, **options)


def private(strategy):
    return DifferentialPrivacyServerSideFixedClipping(strategy, 0.001, 5.0, 6)


@pytest.mark.slow
@pytest.mark.parametrize(
    "make",
    [
        lambda: UNTRAINED.strategy(OwnLoop),
        lambda: UNTRAINED.strategy(FedAdam),
        lambda: UNTRAINED.strategy(wrap=private),
        lambda: replace(UNTRAINED, root=(HONEST,)).strategy(),
    ],
    ids=["subclass", "optimiser", "privacy", "root"],
)
def test_any_strategy_names_the_site_and_ends_with_one_table(make, caplog):
    caplog.set_level(logging.INFO, "flwr")
    assert named(UNTRAINED.run(make())[0]) == [(2, "unchanged")]
    assert caplog.text.count("Findings (") == 1


@pytest.mark.slow
def test_under_a_root_a_large_site_that_never_loads_the_model_is_named():
    strategy, _ = Sites({0: BUGS["model not loaded"]}, sizes=(800, *[48] * 6), root=(HONEST,), rounds=12).run()
    assert any(finding.node == FIRST and "model not loaded" in finding.causes for finding in changes(strategy))


def test_under_a_root_a_reversed_update_is_called_opposed():
    strategy = steady(np.ones(100))
    for round_ in (1, 2):
        rows = 1 + np.random.default_rng(round_).normal(size=(6, 100))
        play(strategy, rows * np.c_[[-1, 1, 1, 1, 1, 1]], [1] * 6, round_)
    assert named(strategy) == [(0, "opposed")]


def test_no_advice_voids_a_privacy_guarantee(caplog):
    sites = Sites({1: Site(rate=4)}, sizes=(700, *[100] * 5), rounds=4)
    assert (1, "long") in named(sites.run(sites.strategy(wrap=private))[0])
    assert "root=" not in caplog.text and "run config" not in caplog.text


def test_the_old_api_names_a_site_by_its_nameless_running_variance():
    class Client(NumPyClient):
        def __init__(self, node):
            self.node = node

        def fit(self, parameters, config):
            model, size = Sites().fit(dict(zip(START, parameters, strict=False)), self.node, 1)
            variance = 0.5 * parameters[2] + 0.5 * (65_000 if self.node == 2 else 1)
            return [*model.values(), variance], size, {}

    start = old_apps.parameters([*START.values(), np.ones(48, np.float32)])
    config = {"robustcomp.uncompressed": "2"}
    inner = OldFedAvg(initial_parameters=start, fraction_evaluate=0.0, min_available_clients=5)
    app = old_apps.client_app([configured_mod], Client)
    strategy = old_apps.run(app, lambda: configured_strategy(inner, config), nodes=5, rounds=2, **config)
    assert named(strategy) == [(2, "statistics")]


@pytest.mark.slow
@pytest.mark.parametrize(("site", "expected"), [(HONEST, []), (BUGS["no training"], [(2, "unchanged")])])
def test_a_slow_site_is_judged_by_its_replies_and_not_by_their_stand_ins(site, expected):
    sites = Sites({2: site}, table={"arrivals": {"asynchronous": True}}, seconds=(10, 10, 35, 10, 10, 10), rounds=11)
    strategy, _ = sites.run()
    assert named(strategy) == expected
    replies = [report.round_ for report in strategy.reports if FIRST + 2 in {*report.arrived, *report.overdue}]
    assert sum(FIRST + 2 in report.stand_ins for report in strategy.reports) > len(replies)
    assert all(finding.round_ == replies[2] for finding in changes(strategy))


@pytest.mark.slow
def test_a_resumed_or_pickled_run_goes_on_with_its_findings(tmp_path):
    sites = Sites({1: Site(scale=255, rounds=range(1, 3)), 2: BUGS["no training"]}, rounds=7)
    parts = []
    for rounds in (2, 7):
        strategy, _ = replace(sites, rounds=rounds).run(wrap=lambda strategy: Checkpointed(strategy, tmp_path))
        parts += [(finding.node, finding.status) for finding in changes(strategy)]
    assert parts == [(finding.node, finding.status) for finding in changes(sites.run()[0])] and len(parts) == 3
    assert pickle.loads(pickle.dumps(strategy)).history.monitor.node_watch == strategy.history.monitor.node_watch


@pytest.mark.parametrize(
    ("key", "value"),
    [("peak", -1.0), ("stretch", "high"), ("held-back", '{"findings": {"calm": {"3": 1}}}')],
)
def test_a_damaged_checkpoint_is_refused(key, value):
    state = strategy_of().state()
    state[LEDGER_RECORD][key] = value
    with pytest.raises(ConfigurationError):
        strategy_of().restore(state)


@pytest.mark.parametrize("seed", range(effort(2, 200)))
def test_no_reply_makes_the_findings_fail(seed):
    rng, strategy = np.random.default_rng(seed), strategy_of()
    extremes, model = [0.0, 1e-38, 1e-15, 1.0, 1.0, 1.0, -1.0, 1e15, 3e38], MODEL | {"bn.running_var": torch.ones(3)}
    for round_ in range(1, 13):
        requests = ask(strategy, int(rng.integers(2, 8)), model, round_)
        replies = [
            answer(
                request,
                torch.from_numpy(row * rng.choice(extremes[:-1])).float(),
                Identity(),
                metrics={"num-examples": int(rng.choice([1, 9, 2**53]))},
                model=model | {"bn.running_var": torch.tensor(rng.choice(extremes, 3)).float()},
            )
            for request, row in zip(requests, similar(len(requests)), strict=True)
        ]
        strategy.aggregate_train(round_, replies)
    assert all(str(finding).isprintable() for finding in changes(strategy))


def test_the_manual_explains_every_finding():
    manual = (ROOT / "docs/guide/troubleshooting.md").read_text("utf-8")
    assert [kind for kind in KINDS if f"| `{kind}` |" not in manual] == []
