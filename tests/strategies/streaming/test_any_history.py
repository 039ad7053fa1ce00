"""A state machine over delays, failures, restarts and a faulty minority, for every kind of strategy."""

from __future__ import annotations

import pytest
from flwr.serverapp.strategy import (
    DifferentialPrivacyClientSideFixedClipping,
    DifferentialPrivacyServerSideFixedClipping,
    FedAvg,
    FedAvgM,
    FedMedian,
    FedTrimmedAvg,
    MultiKrum,
)
from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule, run_state_machine_as_test

from flwr_robustcomp import Decompressed, NormThreshold, RobustCompressed, configured_strategy
from flwr_robustcomp.simulations.runs.quiet import quiet_flower
from flwr_robustcomp.strategies import median_metrics
from tests.strategies.streaming.timed_federation import ASYNCHRONOUS, LOOPS, NEVER, Site, TimedFederation
from tests.support.effort import effort

NODES, FAULTY, FLAKY, STEADY = 9, (0, 1), (2, 3), (4, 5, 6, 7, 8)
"""Flaky nodes are honest, but may fail or hang. The steady majority takes at most `SLOWEST` seconds for a message."""

SLOWEST, DEADLINE = 6.0, 20.0
LIMIT = 10 * 3 * SLOWEST
"""The straggler limit: a steady node may finish an earlier message, ask for the model again, and then answer."""

MEDIANS = {"train_metrics_aggr_fn": median_metrics, "evaluate_metrics_aggr_fn": median_metrics}


class Reading(FedAvg):
    def aggregate_train(self, server_round, replies):
        self.models = [reply.content["arrays"].to_numpy_ndarrays() for reply in replies if reply.has_content()]
        return super().aggregate_train(server_round, replies)


def hosted(make):
    return lambda config: configured_strategy(make(), config | {"robustcomp.strategy.trim": len(FAULTY)})


def direct(make):
    def build(config):
        like = configured_strategy(FedAvg(), config)
        return make(compressor=like.packing, arrivals=like.arrivals, downlink=like.downlink_encoder.downlink)

    return build


# Each with the bound on its step, in honest updates.
STRATEGIES = {
    "stock": (hosted(lambda: FedAvg(**MEDIANS)), 1.5),
    "subclass": (hosted(lambda: Reading(**MEDIANS)), 1.5),
    "optimiser": (hosted(lambda: FedAvgM(server_momentum=0.5, **MEDIANS)), 3.0),
    "median": (hosted(lambda: FedMedian(**MEDIANS)), 2.0),
    "krum": (hosted(lambda: MultiKrum(num_malicious_nodes=2, num_nodes_to_select=5, **MEDIANS)), 1.5),
    "private-client": (hosted(lambda: DifferentialPrivacyClientSideFixedClipping(FedAvg(**MEDIANS), 1e-6, 2.0, NODES)), 2.0),
    "private-server": (hosted(lambda: DifferentialPrivacyServerSideFixedClipping(FedAvg(**MEDIANS), 1e-6, 2.0, NODES)), 2.0),
    "decompressed": (direct(lambda **options: Decompressed(FedTrimmedAvg(beta=0.3), **options)), 2.0),
    "norm-threshold": (direct(lambda **options: NormThreshold(trim=2, **options)), 1.0),
    "screen-alone": (direct(lambda **options: RobustCompressed(trim=2, filters="", **options)), 5.0),
}
COMPRESSION = 1.15
"""The factor by which compressing an honest update twice may lengthen it."""

SYNCHRONOUS = [{"arrivals.deadline": DEADLINE, "arrivals.late": "next"}, {}]
ARRIVALS = [ASYNCHRONOUS, ASYNCHRONOUS | {"arrivals.deadline": DEADLINE}, *SYNCHRONOUS]
PRIVATE_ARRIVALS = {"private-server": SYNCHRONOUS, "private-client": [{"arrivals.deadline": DEADLINE}, {}]}

steady_times, any_times = st.sampled_from([SLOWEST, 1.0, 1.6, 3.0]), st.sampled_from([25.0, 0.0, 1.0, 7.0, 100.0, NEVER])
steady_sites = st.builds(Site, train=steady_times, evaluate=steady_times)
flaky_sites = st.builds(Site, train=any_times, evaluate=any_times, fault=st.sampled_from([None, None, "error"]))
faulty_sites = st.builds(
    Site,
    train=any_times,
    evaluate=st.just(0.0) | any_times,
    scale=st.sampled_from([0.1, -1e6, -3.0, 0.0]),
    buffer=st.sampled_from([1e6, 0.0]),
    accuracy=st.just(0.0),
    examples=st.sampled_from([10, 0, 10**9]),
    fault=st.sampled_from([None, None, None, "error", "garbage"]),
)
SITES = [*[faulty_sites] * len(FAULTY), *[flaky_sites] * len(FLAKY), *[steady_sites] * len(STEADY)]


class History(RuleBasedStateMachine):
    """Each rule changes some nodes, and then checks the rounds that follow."""

    def __init__(self, name):
        super().__init__()
        self.build, self.bound = STRATEGIES[name]
        self.arrivals = PRIVATE_ARRIVALS.get(name, ARRIVALS)

    @initialize(data=st.data(), loop=st.sampled_from(LOOPS), sites=st.tuples(*SITES))
    def begin(self, data, loop, sites):
        options = data.draw(st.sampled_from(self.arrivals))
        self.limit = options.get("arrivals.deadline", LIMIT)
        self.federation = TimedFederation(self.build, options, [Site() for _ in sites], loop)
        self.play(1)
        self.federation.sites = list(sites)
        self.play(2)

    @rule(rounds=st.integers(1, 3))
    def play(self, rounds):
        for played in self.federation.rounds(rounds):
            self.last, report = played, played.report
            assert report.skipped is None and played.step <= self.bound * COMPRESSION
            assert max(played.seconds) <= self.limit + 1e-6
            assert played.trained["accuracy"] == played.evaluated["accuracy"] == 0.9
            fates = [*played.counted, *report.abstained, *report.missed, *(r.node_id for r in report.rejected)]
            assert sorted(fates) == list(range(1000, 1000 + NODES))
            assert {1000 + i for i in STEADY} <= {*played.counted}
            assert all(r.node_id - 1000 in FAULTY or r.reason == "error-reply" for r in report.rejected)

    @rule(data=st.data(), i=st.integers(0, NODES - 1))
    def change(self, data, i):
        self.federation.sites[i] = data.draw(SITES[i])
        self.play(1)

    @rule(site=faulty_sites)
    def collude(self, site):
        self.federation.sites[: len(FAULTY)] = [site] * len(FAULTY)
        self.play(2)

    @rule(i=st.integers(0, NODES - 1), reconnects=st.booleans())
    def restart(self, i, reconnects):
        (self.federation.restart if reconnects else self.federation.lose_state)(i)
        self.play(1)

    @rule(i=st.sampled_from(FLAKY), site=steady_sites)
    def recover(self, i, site):
        """An honest node that answers counts again, in the round after it has had the time for three messages."""
        self.federation.sites[i], clock = site, self.federation.clocked.virtual_clock
        self.federation.restart(i)
        due = clock() + 3 * SLOWEST
        while True:
            overdue = clock() >= due
            self.play(1)
            if 1000 + i in self.last.counted:
                return
            assert not overdue


@pytest.mark.slow
@pytest.mark.parametrize("name", STRATEGIES)
def test_no_history_breaks_the_bound_holds_a_round_decides_a_metric_or_shuts_out_an_honest_node(name):
    search = settings(
        max_examples=effort(2, 25),
        stateful_step_count=effort(4, 10),
        deadline=None,
        database=None,
        phases=[Phase.generate],  # shrinking would take hours
        suppress_health_check=list(HealthCheck),
    )
    with quiet_flower():
        run_state_machine_as_test(seed(name)(lambda: History(name)), settings=search)
