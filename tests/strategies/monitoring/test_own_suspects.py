"""An alarm that names no node names the plugin's momentum and rounding, with settings that work."""

import re
import tomllib

import numpy as np
import pytest
from flwr.app import MetricRecord
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import Identity, RobustCompressed, Settings, SignMajorityVote, configured_strategy
from flwr_robustcomp.component import flatten
from flwr_robustcomp.strategies.monitoring.changes import RECENT
from flwr_robustcomp.strategies.monitoring.diagnostics import NodeWatch
from flwr_robustcomp.strategies.monitoring.incident import Incident
from flwr_robustcomp.strategies.monitoring.own_suspects import OwnSuspects
from tests.support.federation import Federation, noise, record
from tests.support.rounds import SAMPLING
from tests.support.sites import START, Sites

UNEQUAL = (60, 60, 60, 300, 300)


def alarm_of(strategy, grid, model):
    """Return the alarm of a run whose accuracy collapses in round 5, through no node's fault."""
    strategy.start(
        grid, record(model), 5, evaluate_fn=lambda round_, _: MetricRecord({"accuracy": 0.1 if round_ == 5 else 0.9})
    )
    assert strategy.reports[-1].alarm
    return strategy.reports[-1].alarm


def settings_in(alarm):
    return flatten(tomllib.loads("\n".join(re.findall(r'robustcomp\.[\w.-]+ = (?:false|"\w+")', alarm))))


def alarm_under(config):
    federation = Federation(**{key.removeprefix("robustcomp."): value for key, value in config.items()})
    federation.strategy = configured_strategy(FedAvg(**SAMPLING), config)
    return alarm_of(federation.strategy, federation.grid, {"w": noise(0)}), federation


@pytest.mark.parametrize(
    "table",
    [
        {},
        {"bits": "auto"},
        {"bits": 1, "downlink": "auto"},
        {"compressor": "drive", "error_feedback": True},
        {"compressor": "identity", "downlink": "replica"},
    ],
    ids=str,
)
def test_the_settings_for_rounding_make_everything_travel_exactly(table):
    config = flatten({"robustcomp": table}) if table else {}
    alarm, _ = alarm_under(config)
    advised = {key: value for key, value in config.items() if f"without {key}" not in alarm} | settings_in(alarm)
    alarm, federation = alarm_under(advised)
    plain = Federation(mod=None)
    plain.run(rounds=2)
    assert not federation.faults and "compressor" not in alarm
    assert federation.form_up(2, 0) == Identity.name
    np.testing.assert_array_equal(federation.received["train", 1, 0]["w"], plain.received["train", 1, 0]["w"])


def test_the_setting_for_momentum_ends_it():
    sites = Sites(sizes=UNEQUAL, table={"strategy": {"seed": 0}})
    advised = settings_in(alarm_of(sites.strategy(), sites.grid(), START))
    assert advised == {"robustcomp.strategy.stages.catch-up": False}, "a small model travels exactly"
    strategy = configured_strategy(FedAvg(**SAMPLING), sites.config | advised)
    assert not settings_in(alarm_of(strategy, sites.grid(), START)) and strategy.history.monitor.own_suspects.momentum is None


def test_a_strategy_without_a_run_config_is_told_arguments():
    sites = Sites(sizes=UNEQUAL, table={"compressor": "drive"})
    strategy = RobustCompressed(compressor=Settings.from_run_config(sites.config).make_packing(), seed=0, **SAMPLING)
    alarm = alarm_of(strategy, sites.grid(), START)
    assert 'stages={"catch-up": False}' in alarm and "compressor=Identity()" in alarm and "robustcomp." not in alarm


def test_a_tuned_stage_gets_no_setting_that_would_conflict():
    sites = Sites(sizes=UNEQUAL, table={"strategy": {"seed": 0}})
    alarm = alarm_of(sites.strategy(stages={"catch-up": {"exponent": 2.0}}), sites.grid(), START)
    assert "catch-up" in alarm and not settings_in(alarm)


def test_a_majority_vote_is_not_told_to_give_up_its_signs():
    federation = Federation(strategy="majority-vote")
    for strategy in (SignMajorityVote(**SAMPLING), Settings.from_run_config(federation.config).make_strategy(**SAMPLING)):
        assert "compressor" not in alarm_of(strategy, federation.grid, {"w": noise(0)})


def test_old_momentum_is_no_suspect():
    suspects = OwnSuspects(momentum=(3, "catch-up"))
    assert suspects.in_words(3 + RECENT) and suspects.in_words(4 + RECENT) is None


@pytest.mark.parametrize(
    ("fields", "is_suspected"),
    [({}, True), ({"widespread": True}, True), ({"suspects": (7,)}, False), ({"newcomers": (7,)}, False)],
)
def test_the_plugin_is_suspected_only_if_no_node_is_and_the_command_stays_last(fields, is_suspected):
    alarm = NodeWatch().alarm("seen", Incident(3, 5, **fields), None, lambda *_: "COMMAND", OwnSuspects(lossy=True))
    assert ("compressor" in alarm) == is_suspected and alarm.endswith("COMMAND")
