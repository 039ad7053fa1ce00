"""The real client libraries, fed by the events of a real run."""

from __future__ import annotations

import json
import logging
import urllib.request
from pathlib import Path
from typing import Any

import pytest

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.observers import JsonLog, MLflow, Observer, OpenTelemetry, Prometheus, TensorBoard, WandB
from tests.checkpoints.kit import NODES
from tests.observers.conftest import ROUNDS, Tape


def _scraped(port: int | None) -> dict[tuple[str, frozenset[tuple[str, str]]], float]:
    """Return what a Prometheus server would read."""
    parser = pytest.importorskip("prometheus_client.parser")
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=10) as answer:
        families = list(parser.text_string_to_metric_families(answer.read().decode()))
    assert all(family.documentation for family in families)
    return {(one.name, frozenset(one.labels.items())): one.value for family in families for one in family.samples}


def test_prometheus_scrapes_a_run(tape: Tape) -> None:
    pytest.importorskip("prometheus_client")
    observer = Prometheus(port=0)
    try:
        tape.play(observer)
        found = _scraped(observer.port)
    finally:
        observer.close()

    def value(name: str, **labels: str) -> float:
        return found[name, frozenset(labels.items())]

    reports = [event[0] for name, event in tape.events if name == "__call__"]
    assert value("robustcomp_round") == ROUNDS
    assert value("robustcomp_rounds_total", result="moved") == ROUNDS
    assert value("robustcomp_updates_total", fate="kept") == ROUNDS * (NODES - 1)
    assert value("robustcomp_updates_total", fate="trimmed") == ROUNDS
    assert value("robustcomp_traffic_bytes_total", direction="up") == sum(report.bytes_received for report in reports)
    assert value("robustcomp_dense_traffic_bytes_total") == sum(
        2 * report.bytes_dense + report.bytes_dense_ahead for report in reports
    )
    assert value("robustcomp_round_duration_seconds_count", station="replies") == ROUNDS
    assert value("robustcomp_round_duration_seconds_count", station="evaluation") == 2 * ROUNDS
    assert value("robustcomp_trimmed_norm_ratio_count") == ROUNDS
    assert value("robustcomp_model_metric", metric="accuracy") == ROUNDS / 10
    drops = {dict(labels)["node"]: count for (name, labels), count in found.items() if name == "robustcomp_node_drops_total"}
    assert sum(drops.values()) == ROUNDS


def test_prometheus_without_series_by_node(tape: Tape) -> None:
    client = pytest.importorskip("prometheus_client")
    observer = Prometheus(port=None, by_node=False)
    tape.play(observer)
    text = client.generate_latest(observer.registry).decode()
    assert "robustcomp_updates_total" in text and "node=" not in text


def test_a_port_in_use_is_one_line() -> None:
    pytest.importorskip("prometheus_client")
    first = Prometheus(port=0)
    try:
        with pytest.raises(ConfigurationError, match=rf"port must be free on 127\.0\.0\.1, got {first.port}: "):
            Prometheus(port=first.port)
    finally:
        first.close()


def test_opentelemetry_collects_a_run(tape: Tape) -> None:
    sdk = pytest.importorskip("opentelemetry.sdk.metrics")
    reader = pytest.importorskip("opentelemetry.sdk.metrics.export").InMemoryMetricReader()
    provider = sdk.MeterProvider(metric_readers=[reader], shutdown_on_exit=False)
    tape.play(OpenTelemetry(provider))
    (resource,) = reader.get_metrics_data().resource_metrics
    (scope,) = resource.scope_metrics
    found = {metric.name: metric for metric in scope.metrics}
    provider.shutdown()
    assert scope.scope.name == "flwr_robustcomp"
    assert {point.attributes["fate"]: point.value for point in found["robustcomp.updates"].data.data_points} == {
        **{"kept": ROUNDS * (NODES - 1), "trimmed": ROUNDS},
        **{"rejected": 0, "late": 0},
    }
    assert found["robustcomp.traffic"].unit == "By"
    assert {metric.unit for metric in scope.metrics} == {"", "By", "s"}  # a collector adds "_ratio" to a gauge in "1"
    (replies, *_) = found["robustcomp.round.duration"].data.data_points
    assert (found["robustcomp.round.duration"].unit, replies.count) == ("s", ROUNDS)


def test_json_log_is_a_line_of_json_for_every_line(tape: Tape, capsys: pytest.CaptureFixture[str]) -> None:
    logger = logging.getLogger("flwr")
    before, stream = list(logger.handlers), logging.StreamHandler()
    logger.handlers = [stream]
    observer = JsonLog()
    try:
        tape.play(observer)
        logger.warning("\tseveral\nlines, %d", 7)
    finally:
        observer.close()
        assert logger.handlers == [stream]
        logger.handlers = before
    lines = [json.loads(line) for line in capsys.readouterr().err.splitlines()]
    assert lines[-1]["message"] == "several\nlines, 7" and lines[-1]["level"] == "warning"
    rounds = [line for line in lines if line["message"] == "round"]
    assert [line["round"] for line in rounds] == list(range(1, ROUNDS + 1))
    assert rounds[0]["kept"] == NODES - 1
    assert [line["metrics"] for line in lines if line["message"] == "evaluation"][-1] == {"accuracy": ROUNDS / 10}


def test_tensorboard_has_the_curves(tape: Tape, tmp_path: Path) -> None:
    events = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    observer = TensorBoard(tmp_path)
    tape.play(observer)
    observer.close()
    read = events.EventAccumulator(str(tmp_path)).Reload()
    assert [one.step for one in read.Scalars("accuracy")] == list(range(ROUNDS + 1))
    assert {"trimmed", "norm/kept", "seconds/replies", "seconds/evaluation", "loss"} <= set(read.Tags()["scalars"])


@pytest.mark.filterwarnings("ignore")  # MLflow's, about its own libraries
def test_mlflow_has_the_curves(tape: Tape, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    mlflow = pytest.importorskip("mlflow")
    monkeypatch.chdir(tmp_path)
    mlflow.set_tracking_uri(f"sqlite:///{tmp_path}/runs.db")
    observer = MLflow()
    tape.play(observer)
    observer.close()
    client = mlflow.MlflowClient()
    assert [one.step for one in client.get_metric_history(observer.run_id, "accuracy")] == list(range(ROUNDS + 1))
    assert client.get_run(observer.run_id).info.status == "FINISHED"


def test_wandb_keeps_the_run_offline(tape: Tape, tmp_path: Path) -> None:
    pytest.importorskip("wandb")
    observer = WandB(mode="offline", dir=tmp_path, project="robustcomp")
    tape.play(observer)
    summary = dict(observer.run.summary)
    observer.close()
    assert (summary["accuracy"], summary["round"]) == (ROUNDS / 10, ROUNDS)
    assert list(tmp_path.glob("wandb/offline-run-*/*.wandb"))


@pytest.mark.parametrize(
    ("module", "make"),
    [
        ("prometheus_client", Prometheus),
        ("opentelemetry", OpenTelemetry),
        ("mlflow", MLflow),
        ("wandb", WandB),
        ("torch.utils.tensorboard", lambda: TensorBoard("out")),
    ],
)
def test_a_missing_package_is_one_line(module: str, make: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(__import__("sys").modules, module, None)
    with pytest.raises(ConfigurationError, match="is not installed: "):
        assert isinstance(make(), Observer)
