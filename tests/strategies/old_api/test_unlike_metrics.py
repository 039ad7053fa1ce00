"""Metrics of Flower's old API that differ from client to client do not end the run."""

from __future__ import annotations

from typing import Any

import pytest
from flwr.server.strategy import FedAvg

from tests.strategies.old_api.old_rounds import Mine, asked, average, evaluated, moved, options, packed, told, wrapped


@pytest.mark.parametrize("lie", [{}, {"accuracy": "high"}, {"accuracy": float("nan")}, {"accuracy": b"1"}])
def test_a_missing_metric_does_not_end_the_run(lie: dict[str, Any]) -> None:
    strategy = wrapped(Mine(**options(fit_metrics_aggregation_fn=average)))
    proxies = asked(strategy)
    results = [(proxies[0], packed(5.0, **lie)), *((proxy, packed(1.0, accuracy=0.5)) for proxy in proxies[1:])]
    result, metrics = strategy.aggregate_fit(1, results, [])
    assert metrics["accuracy"] == 0.5 and moved(result) == pytest.approx(2)
    assert strategy.rounds == 1


def test_an_evaluation_without_the_metric_does_not_end_the_run() -> None:
    everybody = options(min_evaluate_clients=4, evaluate_metrics_aggregation_fn=average)
    loss, metrics = evaluated(wrapped(FedAvg(**everybody)), [told(2.0, accuracy=0.5)] * 3 + [told(4.0)])
    assert loss == 2.5 and metrics["accuracy"] == 0.5


def test_a_reply_on_which_the_strategys_own_code_raises_is_rejected() -> None:
    class Reading(Mine):
        def aggregate_fit(self, server_round: int, results: Any, failures: Any) -> Any:
            model, _ = super().aggregate_fit(server_round, results, failures)
            return model, average([(result.num_examples, result.metrics) for _, result in results])

    strategy = wrapped(Reading(**options()))
    proxies = asked(strategy)
    results = [(proxies[0], packed(5.0)), *((proxy, packed(1.0, accuracy=0.5)) for proxy in proxies[1:])]
    assert strategy.aggregate_fit(1, results, [])[0] is None
    asked(strategy)
    result, metrics = strategy.aggregate_fit(1, results, [])
    assert (metrics["accuracy"], moved(result), metrics["robustcomp.rejected"]) == (0.5, 1, 1)
    assert strategy.rounds == 1  # the first call left nothing behind
