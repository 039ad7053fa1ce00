"""The default defence over several rounds: single attackers, absent nodes, sampling and checkpoints."""

import numpy as np
import pytest

from flwr_robustcomp import Checkpointed, Settings, configured_mod
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.simulations import Scenario, run_scenario
from tests.support.drifting import drifting, dropped
from tests.support.federation import Federation, noise


@pytest.mark.slow
@pytest.mark.parametrize("table", [{}, {"compressor": "identity"}, {"strategy.weighting": "examples"}], ids=str)
@pytest.mark.parametrize(("nodes", "attackers"), [(3, 1), (5, 1), (10, 2), (5, 0), (3, 0)])
def test_a_node_that_opposes_nearly_orthogonal_ones_is_dropped_and_nobody_else(nodes, attackers, table):
    federation = Federation(drifting(attackers), nodes=nodes, **table)
    federation.run()
    assert dropped(federation) == [list(range(attackers))] * 4 and not federation.faults
    report = federation.strategy.reports[-1]
    assert all(report.filtered[node].filter == "reputation" for node in report.trimmed) and not report.weakened


@pytest.mark.slow
def test_the_default_drops_sampled_attackers_from_their_second_reply_on_and_nobody_else():
    federation = Federation(drifting(4), nodes=100)
    federation.run(rounds=30, fraction_train=0.05)
    sampled = [sorted(node for _, t, node in federation.wire if t == round_ and node < 4) for round_ in range(1, 31)]
    known = set()
    for out, there in zip(dropped(federation), sampled, strict=True):
        assert known.intersection(there) <= set(out) <= set(there)
        assert out == there or len(there) > 1  # a lone attacker is dropped at once
        known.update(there)
    assert sum(map(len, sampled)) > len(known)


def test_a_site_whose_data_are_unrelated_to_the_others_stays():
    federation = Federation(lambda model, node, round_: drifting(0, signal=0.3 * bool(node))(model, node, round_))
    federation.run()
    assert not any(dropped(federation))


@pytest.mark.slow
@pytest.mark.parametrize("how", ["abstain", "fail"])
@pytest.mark.parametrize("absent", [3, 5, 6])
def test_absent_nodes_do_not_lower_the_trim_or_the_report_says_so(how, absent):
    def mod(message, context, call_next):
        reply = configured_mod(message, context, call_next)
        if context.node_config["partition-id"] >= 10 - absent:
            if how == "fail":
                raise RuntimeError("out of memory")
            reply.content["metrics"]["num-examples"] = 0
        return reply

    federation = Federation(drifting(2, factor=-4, signal=3.0), nodes=10, mod=mod)
    final = federation.run(rounds=6)
    if absent == 6:
        assert all("trim 1 of 2" in report.weakened for report in federation.strategy.reports)
    else:
        assert dropped(federation) == [[0, 1]] * 6 and final["w"].mean() > 15


def test_a_checkpoint_keeps_who_has_opposed(tmp_path):
    def reformed(model, node, round_):
        return drifting(1, factor=-1 if round_ < 4 else 0.01, signal=0.25 * (round_ < 4 or node > 0))(model, node, round_)

    for rounds in (3, 4):
        (federation := Federation(reformed)).run(rounds=rounds, wrap=lambda strategy: Checkpointed(strategy, tmp_path))
    assert dropped(federation)[-1] == [0]


def test_a_second_training_forgets_who_has_opposed():
    first, second = Federation(drifting(1)), Federation(lambda m, node, t: drifting(0, signal=0.25 * bool(node))(m, node, t))
    first.run()
    second.run(strategy=first.strategy, rounds=1)
    assert not first.strategy.reports[-1].trimmed


@pytest.mark.slow
@pytest.mark.parametrize("model", ["transformer", "batch-norm-cnn"])
def test_gradient_ascent_ruins_a_mean_of_five_and_not_the_default(model):
    problem = {"model": model, "width": 12, "training": "local", "optimizer": "adam", "learning_rate": 0.003, "batch_size": 64}
    base = {"nodes": 5, "rounds": 5, "problem": {"name": "classification", "eval_examples": 300, **problem}}
    base |= {"compressor": "arraywise", "byzantine": 1, "attack": {"name": "gradient-ascent", "factor": 1.4}}
    ours, mean = (run_scenario(Scenario.parse(base | {"strategy": name}))[-1] for name in ("robust-compressed", "fed-avg"))
    assert ours["accuracy"] > mean["accuracy"] + 0.05


@pytest.mark.slow
@pytest.mark.parametrize("start", [0.0, 0.01])
def test_a_trusted_site_may_take_its_own_array_below_zero(start):
    def fit(model, node, round_):
        return model | drifting(0)(model, node, round_) | {"head": model["head"] + np.float32([0.5, -0.5]) * (node == 0)}

    strategy = Settings().make_strategy(roster={"partition-0": {"trusted": True}})
    final = Federation(fit).run({"w": noise(0), "head": np.full(2, start, np.float32)}, strategy=strategy)
    np.testing.assert_allclose(final["head"], [start + 0.4, start - 0.4], rtol=1e-5)


def test_no_stage_is_blamed_for_what_clipping_takes_from_everybody():
    (federation := Federation(drifting(0))).run()
    assert all(not report.filtered and max(report.survived.values()) < 1 for report in federation.strategy.reports)


@pytest.mark.parametrize(
    ("name", "hint"), [("cordinate-limit", "did you mean 'coordinate-limit'"), ("length-screen", "length_screen")]
)
def test_a_wrong_name_of_a_stage_leads_to_the_right_one(name, hint):
    with pytest.raises(ConfigurationError, match=hint):
        Settings.from_run_config({"robustcomp.strategy.filters": name})
