"""`robustcomp sites` and `robustcomp export` account for a run and hand over its model."""

import csv
import json
import logging
from pathlib import Path

import numpy as np
import pytest
import torch
from flwr.app import ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg, Krum
from safetensors.torch import load_file

from flwr_robustcomp import Checkpointed, configured_mod, configured_strategy, to_arrays
from flwr_robustcomp.checkpoints import roll_back
from flwr_robustcomp.clients import LocalPrivacy
from flwr_robustcomp.observers import Recorder
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.simulations.report.curves import against_rounds
from flwr_robustcomp.simulations.report.study import read_study
from flwr_robustcomp.theory import noise_for, privacy_spent
from flwr_robustcomp.wire import privacy
from tests.checkpoints.wards import Wards, needs_accountant


def train(wards, folder, rounds, stock=None, watch=lambda *_: None, grid=None, **options):
    strategy = configured_strategy(stock or wards.stock(), wards.config, on_round=Recorder(folder / "records"), **options)
    wards.start(Checkpointed(strategy, folder / "run", keep=wards.keep), rounds, grid, watch)
    return strategy.reports


def table(main, folder):
    assert main("sites", folder / "records", "--out", folder / "sites.json").returncode == 0
    return {site["name"]: site for site in json.loads((folder / "sites.json").read_text(encoding="utf-8"))}


def test_the_table_counts_each_sites_rounds_bytes_and_share(main, tmp_path):
    wards = Wards(8, sampled=7, bugs={2: "huge", 5: "nan"})
    reports = train(wards, tmp_path, 6, roster={"partition-2": {"name": "=Zürich\x1b[2J"}})
    sites = table(main, tmp_path)
    huge, failing = sites.pop("=Zürich\x1b[2J"), sites.pop("partition-5")
    for partition, site in [(2, huge), (5, failing), *((int(name[-1]), site) for name, site in sites.items())]:
        assert site["sampled"] == sum(trained == partition for _, trained in wards.trained)
    assert huge["dropped"] == huge["answered"] == huge["sampled"] == sum(huge["reasons"].values())
    assert set(huge["reasons"]) == {report.filtered[1002].filter for report in reports if 1002 in report.trimmed}
    assert huge["share"] == failing["share"] == failing["answered"] - failing["dropped"] == 0
    assert sum(failing["reasons"].values()) == failing["sampled"]
    assert all(site["answered"] == site["sampled"] for site in sites.values())
    assert sum(site["share"] for site in sites.values()) == pytest.approx(1, abs=0.005)
    every = [huge, failing, *sites.values()]
    assert sum(site["bytes_up"] for site in every) == sum(report.bytes_received for report in reports)
    assert sum(site["bytes_down"] for site in every) == sum(report.bytes_sent + report.bytes_sent_ahead for report in reports)

    printed = main("sites", "records", "--out", "new/sites.csv").stdout
    assert "=Zürich" in printed
    assert "\x1b" not in printed
    with (tmp_path / "new/sites.csv").open(encoding="utf-8", newline="") as file:
        rows = {row["node"]: row for row in csv.DictReader(file)}
    assert rows["1002"]["name"].startswith("'=Zürich")
    assert {node: int(row["bytes_up"]) for node, row in rows.items()} == {site["node"]: site["bytes_up"] for site in every}


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("stages", [{"catch-up": False}, None], ids=["default", "norm-threshold"])
def test_a_recorded_share_is_the_updates_part_in_the_step(seed, stages):
    rng = np.random.default_rng(seed)
    lengths = rng.choice([1.0, 1.0, 1.0, 3.0, 8.0], 7)
    updates = (rng.normal(size=600) + rng.normal(size=(7, 600))) * lengths[:, None]
    app = ClientApp(mods=[configured_mod])

    @app.train()
    def reply(message, context):
        site = context.node_config["partition-id"]
        arrays = to_arrays({"w": torch.tensor(updates[site], dtype=torch.float32)})
        return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 10 + site})}), reply_to=message)

    wards = Wards(7, {"compressor": "identity", "strategy": {"stages": stages} if stages else {"name": "norm-threshold"}})
    strategy = configured_strategy(FedAvg(fraction_evaluate=0.0), wards.config)
    result = strategy.start(InProcessGrid(app, 7, run_config=wards.config), to_arrays({"w": torch.zeros(600)}), 1)
    real = np.linalg.lstsq(updates.T, result.arrays["w"].numpy(), rcond=None)[0]
    shares = strategy.reports[0].shares
    assert [shares[1000 + site] for site in range(7)] == pytest.approx(real / real.sum(), abs=0.01)


def test_no_share_is_claimed_where_flowers_rule_chooses(main, tmp_path):
    wards = Wards(6)
    train(wards, tmp_path, 2, wards.stock(Krum, num_malicious_nodes=1))
    assert {site["share"] for site in table(main, tmp_path).values()} == {None}


@needs_accountant
def test_abandoned_rounds_count_only_for_privacy(main, tmp_path):
    wards = Wards(privacy="server")
    train(wards, tmp_path, 5)
    roll_back(tmp_path / "run", 2)
    assert {(site["sampled"], site["epsilon"]) for site in table(main, tmp_path).values()} == {(2, 5.0)}
    train(wards, tmp_path, 3)
    assert {(site["sampled"], site["epsilon"]) for site in table(main, tmp_path).values()} == {(3, 6.0)}
    assert {site["neighbours"] for site in table(main, tmp_path).values()} == {"add-or-remove-one"}


def test_a_node_reports_the_privacy_that_it_has_spent(main, tmp_path):
    app = ClientApp(mods=[configured_mod, LocalPrivacy(epsilon=8.0, replies=6, clipping_norm=1.0)])

    @app.train()
    def reply(message, context):
        content = {"arrays": message.content["arrays"], "metrics": MetricRecord({"num-examples": 1})}
        return Message(RecordDict(content), reply_to=message)

    train(Wards(sampled=3), tmp_path, 4, grid=InProcessGrid(app, 5))
    sites = table(main, tmp_path).values()
    assert len({site["sampled"] for site in sites}) > 1
    for site in sites:
        assert site["epsilon"] == pytest.approx(privacy_spent(noise_for(8.0, 6), site["sampled"]))
        assert site["neighbours"] == "replace-one"


@pytest.mark.parametrize("claim", [{}, {"epsilon": -1.0, "delta": 0.1}, {"epsilon": np.nan, "delta": 0.1}, {"epsilon": "1"}])
def test_an_impossible_claim_of_privacy_is_not_recorded(claim):
    assert privacy.read(RecordDict({privacy.RECORD: ConfigRecord(claim)})) is None


@pytest.mark.parametrize("keep_best", [True, False])
def test_a_kept_round_or_the_best_model_is_exported(keep_best, main, tmp_path):
    wards, models = Wards(table={"policy": {"keep_best": "accuracy"}} if keep_best else {}, keep=1 if keep_best else 8), {}

    def watch(round_, arrays):
        models[round_] = arrays["w"].numpy()
        if round_ == 3:
            wards.bugs = dict.fromkeys(range(5), "backwards")

    train(wards, tmp_path, 6, watch=watch)
    kept = roll_back(tmp_path / "run").kept[-1]
    for options, round_ in (((), 6), (("--best",), 3), (("--round", kept), kept)):
        for file, read in (("m.npz", np.load), ("new/m.safetensors", load_file)):
            assert f"round {round_}" in main("export", "run", file, *options).stdout
            np.testing.assert_array_equal(dict(read(tmp_path / file))["w"], models[round_])


@pytest.mark.slow
def test_a_report_has_only_evaluated_rounds_and_counts_only_the_updates_that_came(main, tmp_path):
    wards = Wards(6, sampled=3)
    strategy = configured_strategy(wards.stock(), {}, on_round=Recorder(tmp_path / "records"))

    def evaluate(round_, arrays):
        return None if round_ % 3 else MetricRecord({"accuracy": round_ / 10})

    strategy.start(wards.grid(), to_arrays({"w": torch.zeros(24)}), 8, evaluate_fn=evaluate)
    (section,) = read_study(tmp_path / "records").sections
    assert section.runs[0].updates == len(wards.trained)
    (block,) = against_rounds(section)
    assert dict(zip(block.table.header[3:], block.table.rows[0][3:], strict=True)) == {
        f"round {round_}": f"{10 * round_}.0" for round_ in (0, 3, 6)
    }


def test_bad_input_gets_one_line_and_changes_no_file(main, tmp_path):
    train(Wards(keep=2), tmp_path, 4)
    before = {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
    for arguments in (
        "export run m.pt",
        "export run m.npz --round 9",
        "export run m.npz --round 4 --best",
        "export run run/checkpoint.npz",
        "export run run/round-0.npz",
        "export records m.npz",
        "export nowhere m.npz",
        "sites run",
        "sites records --out sites.xlsx",
        "sites records --run other",
    ):
        ended = main(*arguments.split())
        assert (ended.returncode, ended.stderr.count("\n")) == (2, 1), arguments
    assert before == {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}


def test_a_healthy_round_adds_one_line_to_flowers_log(caplog):
    wards = Wards(sampled=4)
    caplog.set_level(logging.INFO, "flwr")
    ours = []

    def count_ours(round_, arrays):
        ours.append(sum("flwr_robustcomp" in Path(record.pathname).parts for record in caplog.records))

    strategy = configured_strategy(wards.stock(), {})
    result = strategy.start(wards.grid(), to_arrays({"w": torch.zeros(24)}), 6, evaluate_fn=count_ours)
    assert set(np.diff(ours[1:])) == {1}
    assert "robustcomp.kept" not in caplog.text
    assert caplog.text.count("'site'") == 2 * 6  # the app's metric, in each round and at the end
    assert result.train_metrics_clientapp[3]["robustcomp.kept"] == 4
