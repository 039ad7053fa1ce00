"""A user adds, removes or tunes one stage, and everything else stays as it is."""

import logging
from dataclasses import replace

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import Aggregator, Arraywise, Checkpointed, ConfigurationError, RobustCompressed, TopK, configured_strategy
from flwr_robustcomp.defence.default import DEFENCE
from flwr_robustcomp.defence.round import Conditions
from flwr_robustcomp.stages import Comparison, NormLimit, Reputation, default_defence
from tests.support.federation import Federation, noise, values
from tests.support.own_stage import MODEL, Thaw, fit

THAW = "tests.support.own_stage:Thaw"


def root(round_, arrays):
    return fit(values(arrays), 9, round_)


def configured(changes, **options):
    return configured_strategy(
        FedAvg(), {f"robustcomp.strategy.stages.{key}": value for key, value in changes.items()}, **options
    )


def by_name(strategy):
    return {stage.name: stage for stage in strategy.defence.defence_stages}


@pytest.mark.parametrize("options", [{}, {"strict": True}, {"root": root}, {"compressor": TopK(ratio=0.01)}])
def test_removing_a_stage_changes_no_other_stage_or_setting(options):
    options = {"compressor": Arraywise(), **options}
    whole = RobustCompressed(**options)
    for stage in whole.defence_stages:
        if not stage.uses_root:
            strategy = RobustCompressed(stages={stage.name: False}, **options)
            assert strategy.defence_stages == tuple(other for other in whole.defence_stages if other != stage)
            assert (strategy.weighting, strategy.length_screen) == ("vouched", whole.length_screen)


def test_the_run_config_and_python_make_the_same_changes():
    table = {"catch-up": False, "overreach": True, "array-limit.small-model-margin": 5, "thaw.name": THAW, "thaw.rounds": 3}
    changes = {"catch-up": False, "array-limit": {"small_model_margin": 5}, "thaw": Thaw(rounds=3)}
    expected = by_name(configured({}))
    del expected["catch-up"]
    expected["array-limit"] = replace(expected["array-limit"], small_model_margin=5)
    expected["thaw"] = Thaw(0.2, rounds=3)
    assert [*by_name(configured(table)).items()] == [*by_name(configured({}, stages=changes)).items()] == [*expected.items()]


def test_another_stage_takes_the_place_of_its_key():
    assert "+".join(by_name(configured({"lookalikes": "lookalike-screen"}))) == DEFENCE.replace(
        "lookalikes", "lookalike-screen"
    )


def test_tuning_keeps_the_other_parameters_of_a_listed_stage():
    strategy = RobustCompressed(
        compressor=Arraywise(), filters=[Reputation(2, worst=5)], stages={"reputation": {"memory": 0.5}}
    )
    assert strategy.defence_stages == (Reputation(2, worst=5, memory=0.5),)


def test_a_table_reaches_the_roots_judge():
    assert by_name(configured({"root-witness.judge.smoothing": 0.5}, root=root))["root-witness"].judge.smoothing == 0.5


@pytest.mark.parametrize(
    ("table", "words"),
    [
        ({"reputaton": False}, "stages.reputaton is no stage of this chain, .* 'reputation'"),
        ({"reputation.memry": 1}, "stages.reputation.memry is no parameter .* 'memory'"),
        ({"reputation.memory": 2}, r"memory of 'reputation' must be in \[0, 1\], got 2"),
        ({"reputation.memory": "high"}, "stages.reputation.memory must be a number, got 'high'"),
        ({"reputation": 0.9}, "stages.reputation must be true, false, a table"),
        ({"comparison": False}, "stages.comparison must be left in"),
        ({"comparison.witnesses": 2}, "witnesses of 'comparison' must be an integer from 3, got 2"),
        ({"mine": "no_such_module:Stage"}, "stages.mine must be importable"),
        ({"reputaton": "reputation"}, "stages.reputaton must be a stage that the chain lacks, or under stages.reputation"),
        ({"catch-up": "False"}, "stages.catch-up must be true, false, a table"),
        ({"root-witness": False}, "stages.root-witness is no stage of this chain"),
        ({"root-witness.most": 5}, "stages.root-witness is no stage of this chain"),
    ],
)
def test_a_wrong_change_gets_one_line(table, words):
    with pytest.raises(ConfigurationError, match=words) as raised:
        configured(table)
    assert "\n" not in str(raised.value)


def test_the_run_config_and_python_can_change_different_stages():
    assert [*by_name(configured({"catch-up": False}, stages={"thaw": Thaw()}))][-2:] == ["overreach", "thaw"]
    with pytest.raises(ConfigurationError, match=r"stages\.catch-up must be left out"):
        configured({"catch-up": False}, stages={"catch-up": {"exponent": 1}})


def test_the_summary_has_the_stages_in_running_order(caplog):
    with caplog.at_level(logging.INFO):
        configured({"thaw": THAW, "comparison.witnesses": 8}).summary()
    lines = [message.partition("Stage ")[2] for message in caplog.messages if "Stage " in message]
    assert [line.partition(":")[0] for line in lines[-2:]] == ["thaw", "catch-up"]
    assert "witnesses=8" in lines[2]


@pytest.mark.parametrize(
    "options", [{"stages": {"comparison": {"witnesses": 3}}}, {"filters": [*default_defence(), Comparison(witnesses=3)]}]
)
def test_a_tuned_comparison_runs_before_its_readers(options):
    class Look(Thaw):
        def __call__(self, survivors, state):
            shapes.append(survivors.directions.cosines.values.shape)
            return survivors, state

    shapes = []
    options = {**options, "stages": {**options.get("stages", {}), "lookalikes": Look()}}
    Aggregator(trim=1, **options)(1 + noise(0, shape=(9, 50)))
    assert shapes == [(9, 3)]


def test_the_listed_default_takes_a_root():
    listed = RobustCompressed(compressor=Arraywise(), filters=default_defence(), root=root)
    assert listed.defence_stages == RobustCompressed(compressor=Arraywise(), root=root).defence_stages


def test_the_roots_candidate_has_the_chains_own_limits():
    def step_to_candidate(**stages):
        def watching(round_, arrays):
            seen.append(values(arrays)["head"])
            return root(round_, arrays)

        seen = []
        Federation(long_head).run({"head": MODEL["head"], "b": noise(4, shape=(9,))}, 1, root=watching, stages=stages)
        return np.linalg.norm(seen[1] - seen[0])

    def long_head(model, node, round_):
        trained = fit(model, node, round_)
        return {name: model[name] + (2.5 if node == 0 else 1) * (trained[name] - model[name]) for name in model}

    assert step_to_candidate(**{"norm-limit": False}) > 1.2 * step_to_candidate()


@pytest.mark.parametrize(
    ("options", "sizes", "warns"),
    [
        ({"filters": "array-limit+reputation"}, [1, 1, 1, 5, 5], True),
        ({"filters": "array-limit+reputation"}, [5, 5, 5, 5, 5], False),
        ({"filters": [NormLimit()]}, [1, 1, 1, 5, 5], False),
        ({"stages": {"norm-limit": False}}, [1, 1, 1, 5, 5], False),
    ],
)
def test_sizes_count_unless_a_warning_says_otherwise(options, sizes, warns, caplog):
    aggregate = Aggregator(trim=1, **options)
    aggregate(np.ones((5, 4)), sizes=sizes)
    assert ("count equally" in caplog.text) == warns
    assert aggregate.weights[4] / aggregate.weights[0] == pytest.approx(1 if warns else sizes[4] / sizes[0])


def test_a_resumed_run_has_the_configured_stages_and_names_what_differs(tmp_path, caplog):
    def run(rounds, **options):
        strategy = RobustCompressed(compressor=Arraywise(), fraction_evaluate=0.0, **options)
        Federation(fit).run(MODEL, rounds, strategy=Checkpointed(strategy, tmp_path))
        return {stage.name: stage for stage in strategy.defence_stages}

    run(1, stages={"catch-up": False, "overreach": False})
    with caplog.at_level(logging.WARNING):
        resumed = run(2, stages={"catch-up": False, "reputation": {"memory": 0.5}})
    assert [*resumed] == [stage.name for stage in default_defence()][:-1]
    assert resumed["reputation"].memory == 0.5
    assert "stages.reputation.memory = 0.95 (now 0.5)" in caplog.text
    assert "strategy.filters = " in caplog.text


@pytest.mark.parametrize("removed", DEFENCE.split("+"))
def test_the_norm_bound_holds_without_any_one_stage(removed):
    rng = np.random.default_rng(0)
    for factor in (1.4, 4.9, -4.9, 90.0):
        aggregate = Aggregator(trim=2, momentum=True, stages={removed: False}, seed=0)
        bound = aggregate._defence.norm_bound(7, Conditions())
        for _ in range(3):
            updates = 1 + 0.01 * rng.normal(size=(7, 50))
            updates[:2] *= factor
            step = aggregate(updates, sizes=[1e6, 1e6, 1, 1, 1, 1, 100])
            assert np.linalg.norm(step) <= bound * np.linalg.norm(updates[2:], axis=1).max() * (1 + 1e-6)


@pytest.mark.parametrize("declared", [True, False])
def test_a_declared_default_stage_blocks_no_chain_that_lacks_it(declared, caplog):
    strategy = RobustCompressed(compressor=Arraywise(), strict=True, stages={"leniency": declared})
    assert "leniency" not in [stage.name for stage in strategy.defence_stages]
    Aggregator(stages={"catch-up": declared})
    assert "stages.leniency" in caplog.text and "stages.catch-up" in caplog.text
    assert ('"leniency"' in caplog.text) == declared


def test_a_stage_that_the_chain_lacks_is_added_by_its_name():
    strategy = RobustCompressed(compressor=Arraywise(), strict=True, stages={"leniency": "leniency"})
    assert "leniency" in [stage.name for stage in strategy.defence_stages]


@pytest.mark.parametrize(
    ("changes", "share"),
    [
        ({"idle-discount": True}, 1 / 3),
        ({"idle-discount": False}, 1),
        ({"idle_discount": {"share": 0.5}}, 0.5),
        ({"leniency": {"most_gain": 5.0}}, 1 / 5),
        ({"idle-discount": False, "leniency": {"most_gain": 5.0}}, 1),
        ({"leniency": False, "idle-discount": True}, 1),
    ],
)
def test_the_idle_discount_changes_under_the_name_that_the_summary_gives_it(changes, share):
    updates = np.ones((5, 100))
    updates[0] = 0
    aggregate = Aggregator(trim=1, stages=changes)
    aggregate(updates)
    assert aggregate.weights[0] / aggregate.weights[1] == pytest.approx(share, rel=1e-4)


@pytest.mark.parametrize("change", [{"share": 2}, {"shar": 0.5}, "reputation", Reputation()])
def test_the_idle_discount_takes_only_a_share(change):
    with pytest.raises(ConfigurationError, match="idle"):
        Aggregator(stages={"idle-discount": change})
