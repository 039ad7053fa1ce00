"""The alarm knows the usual metrics, and says so if it can watch none."""

import pytest
from flwr.app import MetricRecord

from flwr_robustcomp import ConfigurationError, Settings
from flwr_robustcomp._internal.metric_names import sign_of
from flwr_robustcomp.cli.console import fail
from flwr_robustcomp.simulations.apps.nodes import choose_metric
from tests.support.federation import Federation, noise, record


def test_usual_names_have_a_direction():
    assert set(map(sign_of, ["val_sensitivity", "auc_roc", "AUC-ROC", "val_auc_pr", "aucpr", "PPV", "c_index", "AP50"])) == {1}
    assert set(map(sign_of, ["fpr", "false_negative_rate", "ECE", "hd95"])) == {-1}
    assert set(map(sign_of, ["l2_sensitivity", "sensitivity_gap"])) == {None}


@pytest.mark.parametrize(("names", "lines"), [(["utility"], 1), (["utility", "loss"], 0), ([], 0)])
def test_one_line_names_the_metrics_if_none_is_watched(names, lines, caplog):
    strategy = Settings().make_strategy()
    metrics = MetricRecord(dict.fromkeys(names, 1.0))
    strategy.start(Federation(nodes=2).grid, record({"w": noise(0)}), 3, evaluate_fn=lambda *_: metrics)
    assert sum("alarm" in line and "keep_best" in line for line in caplog.messages) == lines


def test_a_metric_with_a_given_direction_raises_the_alarm(caplog):
    def evaluate(server_round, arrays):
        return MetricRecord({"utility": 0.9 if server_round < 9 else 0.1})

    strategy = Settings(policy={"keep_best": "utility:max"}).make_strategy(fraction_evaluate=0.0)
    strategy.start(Federation(nodes=2).grid, record({"w": noise(0)}), 10, evaluate_fn=evaluate)
    assert strategy.reports[8].alarm and "watches none" not in caplog.text


def test_a_long_message_keeps_its_remedy(capsys):
    with pytest.raises(ConfigurationError) as caught:
        choose_metric({f"server.{'clinic_' * 50}{i}_accuracy": 0.5 for i in range(99)})
    with pytest.raises(SystemExit):
        fail(str(caught.value), 2)
    assert "--metric" in capsys.readouterr().err
