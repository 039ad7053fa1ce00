"""A stage of the user's own runs beside the default ones, with its own state."""

import traceback
from dataclasses import replace

import numpy as np
import pytest

from flwr_robustcomp import Aggregator, Arraywise, Checkpointed, ConfigurationError, QuorumError, RobustCompressed
from flwr_robustcomp.defence.default import DEFENCE
from flwr_robustcomp.defence.stages import STAGES
from flwr_robustcomp.strategies import SkippedRound, Stage, default_defence
from flwr_robustcomp.testing import check_stage
from flwr_robustcomp.testing.promise import BrokenPromise
from tests.support.federation import Federation, noise, values
from tests.support.own_stage import MODEL, Thaw, fit


class DropLongestHead(Stage):
    name = "drop-longest-head"

    def __call__(self, survivors, state):
        return survivors.without([survivors.round_.nodes[survivors.array_norms[:, 1].argmax()]], self.name), state


def strategy_with(*stages, **options):
    return RobustCompressed(compressor=Arraywise(), filters=[*default_defence(), *stages], fraction_evaluate=0.0, **options)


def test_the_default_list_is_what_its_names_give():
    listed, named = strategy_with(), RobustCompressed(compressor=Arraywise(), filters=DEFENCE)
    assert (listed.filters, listed.defence_stages) == (named.filters, named.defence_stages)


@pytest.mark.parametrize("taken", ["reputation", "comparison"])
def test_a_stage_cannot_share_the_name_and_so_the_state_of_another(taken):
    class Namesake(Thaw):
        name = taken

    with pytest.raises(ConfigurationError, match="stages with different names"):
        strategy_with(Namesake())


@pytest.mark.parametrize("left_out", DEFENCE.split("+"))
def test_a_run_with_a_root_can_leave_out_any_stage(left_out):
    chain = f"root-witness+{DEFENCE}".replace(f"+{left_out}", "")
    federation = Federation(fit, **{"strategy.filters": chain})
    federation.run({"head": MODEL["head"]}, 2, root=lambda round_, arrays: fit(values(arrays), 9, round_))
    assert not federation.faults


def test_a_stage_scales_by_array_is_reported_and_resumes_with_its_state(tmp_path):
    def run(rounds):
        return Federation(fit).run(MODEL, rounds, strategy=Checkpointed(strategy := strategy_with(Thaw()), tmp_path)), strategy

    model, strategy = run(2)
    assert np.array_equal(model["head"], MODEL["head"]) and not np.array_equal(model["w"], MODEL["w"])
    assert {(verdict.filter, verdict.array) for verdict in strategy.reports[0].filtered.values()} == {("thaw", "head")}
    assert not np.array_equal(run(3)[0]["head"], MODEL["head"])


def test_a_run_config_names_a_stage_by_its_import_path():
    federation = Federation(fit, strategy={"filters": f"{DEFENCE}+tests.support.own_stage:Thaw"})
    assert np.array_equal(federation.run(MODEL, 1)["head"], MODEL["head"])


def test_a_stage_drops_an_update_after_the_filters():
    def longer(model, node, round_):
        trained = fit(model, node, round_)
        return trained | {"head": trained["head"] + 0.03 * (node == 3)}

    federation = Federation(longer, nodes=7)
    model = federation.run(MODEL, 1, strategy=(strategy := strategy_with(DropLongestHead())))
    ((node, verdict),) = [item for item in strategy.reports[0].filtered.items() if not item[1].share]
    assert (federation.grid.partition_of[node], verdict.filter, len(strategy.reports[0].kept)) == (3, "drop-longest-head", 6)
    assert abs((model["head"] - MODEL["head"] - 0.1 * noise(1, 1, shape=(40, 30))).mean()) < 0.03 / 7 / 2


@pytest.mark.parametrize(("factors", "words"), [(np.ones(5), "shape"), (np.full((5, 2), np.nan), "in [0, 1]")])
def test_wrong_factors_end_the_run_with_the_stages_traceback(factors, words):
    class Wrong(Stage):
        name = "wrong"

        def __call__(self, survivors, state):
            return survivors.scaled(factors, self.name), state

    with pytest.raises(RuntimeError, match="'wrong' failed in round 1") as raised:
        Federation(fit).run(MODEL, 1, strategy=strategy_with(Wrong()))
    assert words in str(raised.value)
    assert "survivors.scaled(factors" in "".join(traceback.format_exception(raised.value))


def test_a_stage_can_skip_a_round():
    class Skipping(Stage):
        name = "skipping"

        def __call__(self, survivors, state):
            raise SkippedRound("not today")

    strategy = strategy_with(Skipping())
    with pytest.raises(QuorumError, match="not today"):
        Federation(fit).run(MODEL, 1, strategy=strategy)
    assert strategy.reports[0].skipped == "not today"


@pytest.mark.parametrize(
    ("call", "words"),
    [
        (lambda survivors, state: survivors, "result of 'mine'"),
        (lambda survivors, state: (survivors, None), "state of 'mine'"),
        (lambda survivors, state: (survivors, {"by node": {1: 2}}), "state of 'mine'"),
        (lambda survivors, state: (survivors.weighted({0: 0.5}, "mine"), state), "survivors.round_.nodes"),
        (lambda survivors, state: (survivors.weighted(np.ones(5), "mine"), state), "a mapping by node id"),
        (lambda survivors, state: (survivors.without([0], "mine"), state), "survivors.round_.nodes"),
    ],
)
def test_a_wrong_result_ends_the_run_and_names_the_stage(call, words):
    stage = type("Mine", (Stage,), {"name": "mine", "__call__": staticmethod(call)})()
    strategy = RobustCompressed(compressor=Arraywise(), filters=[stage], fraction_evaluate=0.0)
    with pytest.raises(RuntimeError, match=words):
        Federation(fit, nodes=5).run(MODEL, rounds=1, strategy=strategy)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["catch-up", "array-clipping"])
def test_the_built_in_stages_keep_the_contract(name):
    check_stage(STAGES[name](), examples=1)  # every check runs all of the default's stages


def test_the_contract_check_refuses_a_stage_that_needs_a_root():
    with pytest.raises(ConfigurationError, match="needs no root"):
        check_stage(STAGES["root-witness"]())


def test_a_state_by_node_id_is_told_to_use_strings():
    class ByNode(Stage):
        name = "by-node"

        def __call__(self, survivors, state):
            return survivors, {7: np.zeros(2)}

    aggregate = Aggregator(1, filters=[ByNode()])
    aggregate(np.eye(5))
    with pytest.raises(ConfigurationError, match=r"str\(node\)"):
        aggregate.state_dict()


class Silencing(Stage):
    name = "silencing"

    def __call__(self, survivors, state):
        return survivors.weighted(dict.fromkeys(survivors.round_.nodes, 0.0), self.name), state


class ById(Stage):
    name = "by-id"

    def __call__(self, survivors, state):
        return survivors.weighted({max(survivors.round_.nodes): 0.1}, self.name), state


class ByRow(Stage):
    name = "by-row"

    def __call__(self, survivors, state):
        return survivors.weighted(survivors.by_node(np.linspace(0.1, 1, len(survivors.round_))), self.name), state


class Forgetful(Thaw):
    def load(self, records):
        return {}


class Pushing(Stage):
    name = "pushing"

    def __call__(self, survivors, state):
        return replace(survivors, momentum=np.full(survivors.round_.layout.dim, 1e3, np.float32)), state


@pytest.mark.slow
@pytest.mark.parametrize(
    ("stage", "promise"),
    [
        (Silencing(), "finite"),
        (ById(), "order"),
        (ByRow(), "order"),
        (Forgetful(array="bias", rounds=0), "checkpoint"),
        (Forgetful(array="bias"), "checkpoint"),
        (Pushing(), "bound"),
    ],
)
def test_the_contract_check_finds_each_kind_of_fault(stage, promise):
    with pytest.raises(BrokenPromise, match=promise):
        check_stage(stage, besides={"finite", "order", "checkpoint", "bound"} - {promise}, examples=1)
