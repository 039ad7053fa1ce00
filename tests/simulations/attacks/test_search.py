"""A search sees what the real server will do, and the real run sees nothing of the search."""

import functools
import io
import json
import logging
import os
import random
import shutil
import sys
import tempfile
import threading
from collections import Counter
from pathlib import Path

import numpy as np
import pytest
import torch
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping, FedAdam, FedAvg, FedMedian, MultiKrum

from flwr_robustcomp import configured_mod, configured_strategy
from flwr_robustcomp.checkpoints import Checkpointed
from flwr_robustcomp.clients import SignFlip
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.observers import Recorder
from flwr_robustcomp.randomness import seed_globals
from flwr_robustcomp.simulations import ClockedGrid, InProcessGrid, Scenario, run_scenario
from flwr_robustcomp.simulations.attacks import Accomplice, AttackerData, ColludingGrid, Collusion, Search, searching

NODES, TARGET = 5, torch.linspace(-1, 1, 17_000)
DATA = AttackerData(lambda model: float((model["w"] - TARGET).square().mean()), lambda model: {"w": model["w"] - TARGET})
CALLS = []


def train(message, context):
    node, w = context.node_config["partition-id"], message.content["arrays"].to_torch_state_dict()["w"]
    optimum = TARGET + torch.randn(len(w), generator=torch.Generator().manual_seed(node))
    content = {"arrays": ArrayRecord({"w": w.lerp(optimum, 0.3)}), "metrics": MetricRecord({"num-examples": 10 + node})}
    return Message(RecordDict(content), reply_to=message)


def run(stock, attack, config=None, *, rounds=3, data=DATA, wrap=lambda strategy: strategy, seconds=None, **options):
    """Return the model of each round. A ``config`` adds the plugin."""
    seed_globals(0, "test")
    app, models = ClientApp(mods=[Accomplice(partitions=[1]), *[configured_mod] * (config is not None)]), {}
    app.train()(train)
    strategy = wrap(stock if config is None else configured_strategy(stock, config, **options))
    with InProcessGrid(app, NODES, run_config=config or {}) as honest:
        grid = ColludingGrid(honest, attack, server=strategy, data=data)
        strategy.start(
            ClockedGrid(grid, seconds) if seconds else grid,
            ArrayRecord({"w": torch.zeros_like(TARGET)}),
            rounds,
            evaluate_fn=lambda number, arrays: models.update({number: arrays.to_torch_state_dict()["w"].float()}),
        )
    return models


class Reversal(Collusion):
    """Sends the same updates whether or not it tries some first."""

    name, needs_oracle = "tried-reversal", True

    def __init__(self, tries=True):
        self.tries, self.foreseen = tries, {}

    def craft(self, seen, state):
        for factor in (100.0, -0.5) * self.tries:
            self.foreseen[seen.oracle.round_] = seen.oracle.after(factor * seen.own).model["w"]
        return -0.5 * seen.own, state


class Untidy(FedAvg):
    """Leaves every kind of trace that ordinary code does."""

    count = 0

    def __init__(self, **options):
        self.seen, self.sum = [], np.zeros(1)
        super().__init__(train_metrics_aggr_fn=lambda *_: self.seen.append("metrics") or MetricRecord(), **options)

    def configure_train(self, server_round, arrays, config, grid):
        self.grid = grid
        return super().configure_train(server_round, arrays, config, grid)

    def aggregate_train(self, server_round, replies):
        arrays, metrics = super().aggregate_train(server_round, replies)
        type(self).count += 1
        self.sum += len(list(self.grid.get_node_ids()))
        CALLS.append((random.random(), np.random.rand(), float(torch.rand(1))))  # noqa: NPY002
        model = arrays.to_torch_state_dict()
        (folder := Path("saved", f"{model['w'].sum():.4f}")).mkdir(parents=True, exist_ok=True)
        torch.save(model, folder / "partial.pt")
        os.replace(folder / "partial.pt", folder / "model.pt")
        np.save(folder / "w.npy", torch.load(folder / "model.pt")["w"].numpy())
        shutil.copy(folder / "w.npy", f"round-{server_round}.npy")
        if server_round > 1:
            os.remove(f"round-{server_round - 1}.npy")
        with open("log.txt", "a", encoding="utf-8") as log:
            log.write(f"{self.count} {self.sum} {self.seen} {CALLS}\n")
        print("aggregated")
        logging.getLogger("app").warning("aggregated")
        return arrays, metrics


def with_a_closure(**options):
    """Return a strategy that keeps its optimiser outside itself, and has further ways to write files."""
    w, total, log = torch.zeros_like(TARGET, requires_grad=True), np.zeros(1), logging.Logger("own")
    optimiser = torch.optim.Adam([w], 0.1)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimiser, 0.9)

    class Stepping(FedAvg):
        def __setstate__(self, state):
            vars(self).update(state)
            Path("copied.txt").touch()

        def aggregate_train(self, server_round, replies):
            w.grad = w.detach() - super().aggregate_train(server_round, replies)[0].to_torch_state_dict()["w"]
            optimiser.step()
            schedule.step()
            total[:] += 1
            with tempfile.NamedTemporaryFile("w", dir=".", delete=False) as file:
                file.write(str(total))
            shutil.move(file.name, "total.txt")
            (thread := threading.Thread(target=Path(f"{w.detach().sum()}.txt").touch)).start()
            thread.join()
            if not log.handlers:
                log.addHandler(logging.StreamHandler(sys.stdout))
            log.error("stepped")
            return ArrayRecord({"w": w.detach()}), MetricRecord()

    return Stepping(**options)


def private(**options):
    return DifferentialPrivacyServerSideFixedClipping(FedAvg(**options), 0.01, 50.0, NODES)


ALL = {"fraction_evaluate": 0.0, "min_available_nodes": NODES}
SERVERS = {
    "default": (FedAvg, {}),
    "stock optimiser": (FedAdam, None),
    "hosted optimiser": (FedAdam, {}),
    "hosted median": (FedMedian, {}),
    "stock subclass": (Untidy, None),
    "hosted subclass": (Untidy, {}),
    "stock closure": (with_a_closure, None),
    "hosted closure": (with_a_closure, {}),
    "sampled": (lambda **options: FedAvg(fraction_train=0.8, **options), {}),
    "feedback": (FedAvg, {"robustcomp.compressor": "l1-sign"}),
    "estimates": (FedAvg, {"robustcomp.compressor": "l1-sign", "robustcomp.strategy.name": "byz-ef21"}),
    "private": (private, {}),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", SERVERS)
def test_trials_foresee_the_round_and_leave_no_trace(name, tmp_path, monkeypatch, capsys, caplog):
    (stock, config), traces = SERVERS[name], []
    for attack in (Reversal(tries=False), Reversal()):
        (folder := tmp_path / str(attack.tries)).mkdir()
        monkeypatch.chdir(folder)
        Untidy.count, CALLS[:], reports = 0, [], []
        caplog.clear()
        models = run(stock(**ALL), attack, config, on_round=reports.append)
        files = {path: path.suffix in (".txt", ".npy") and path.read_bytes() for path in Path().rglob("*")}
        observed = [(report.kept, report.norms, report.bytes_sent, report.bytes_received) for report in reports]
        logged = Counter(record.msg for record in caplog.records if "aggregate" in str(record.msg))
        traces.append(
            ([model.numpy().tobytes() for model in models.values()], files, observed, logged, capsys.readouterr().out)
        )
    assert [first == second for first, second in zip(*traces, strict=True)] == [True] * 5
    assert attack.foreseen
    for number, foreseen in attack.foreseen.items():
        assert torch.allclose(foreseen, models[number], atol=1e-6) == (name != "private"), "all but the noise is known"


@pytest.mark.slow
def test_the_record_and_the_checkpoints_hold_only_real_rounds(tmp_path):
    def checkpointed(strategy):
        return Checkpointed(strategy, tmp_path / "saved")

    whole = run(FedAdam(**ALL), Reversal(tries=False), {})
    run(FedAdam(**ALL), Reversal(), {}, rounds=2, wrap=checkpointed, on_round=(recorder := Recorder(tmp_path / "record")))
    recorder.close()
    lines = (tmp_path / "record" / "rounds.jsonl").read_text().splitlines()
    assert [line["round"] for line in map(json.loads, lines) if "kept" in line] == [1, 2]
    assert torch.equal(run(FedAdam(**ALL), Reversal(), {}, wrap=checkpointed)[3], whole[3])


def test_a_callback_hears_only_of_real_rounds():
    heard = io.StringIO()  # which nothing would restore
    run(FedAvg(**ALL), Reversal(), {}, rounds=2, on_round=lambda report: heard.write(str(report.round_)))
    assert heard.getvalue() == "12"


@pytest.mark.slow
def test_the_copy_has_the_stand_ins_of_busy_nodes():
    config, reports = {"robustcomp.arrivals.asynchronous": True}, []
    options = {"rounds": 4, "seconds": lambda partition, size: 100.0 if partition == 4 else 1.0}
    models = run(FedAvg(**ALL), attack := Reversal(), config, on_round=reports.append, **options)
    assert reports[-1].stand_ins
    assert torch.allclose(attack.foreseen[4], models[4], atol=1e-6)
    assert torch.equal(run(FedAvg(**ALL), Reversal(tries=False), config, **options)[4], models[4])


class Locked(FedAvg):
    def __init__(self, **options):
        super().__init__(**options)
        self.guard = threading.Lock()


class Asking(Untidy):
    def aggregate_train(self, server_round, replies):
        self.grid.send_and_receive([])
        return FedAvg.aggregate_train(self, server_round, replies)


@pytest.mark.parametrize("config", [None, {}], ids=["stock", "hosted"])
@pytest.mark.parametrize(("stock", "named"), [(Locked, "Locked.guard"), (Asking, "copy of Asking")])
def test_a_strategy_that_cannot_be_copied_gets_one_line(stock, named, config):
    with pytest.raises(ConfigurationError, match=f"^.*{named}.*$"):
        run(stock(**ALL), Search(), config)


@pytest.mark.parametrize("part", ["loss", "gradient"])
def test_faulty_data_is_no_harmless_attack(part):
    with pytest.raises(ConfigurationError, match=f"{part} raised ValueError"):
        run(FedAvg(**ALL), Search(), data=AttackerData(**vars(DATA) | {part: lambda model: float("none")}))


def noting(losses):
    return AttackerData(lambda model: losses.write(f"{DATA.loss(model)} ") and DATA.loss(model), DATA.gradient)


@pytest.mark.slow
@pytest.mark.parametrize("stock", [FedAvg, FedMedian, MultiKrum])
@pytest.mark.parametrize(("attack", "choice"), [(Search(), max), (Search(share=0.5), max), (Search(every=2), min)])
def test_the_round_ends_at_the_chosen_trial(stock, attack, choice):
    model = run(stock(**ALL), attack, rounds=1, data=noting(noted := io.StringIO()))[1]
    losses = list(map(float, noted.getvalue().split()))
    assert 2 <= len(losses) <= searching.TRIALS
    assert DATA.loss({"w": model}) == pytest.approx(choice(losses), rel=1e-5)


@pytest.mark.slow
def test_a_smaller_share_and_rarer_strikes_do_less_to_a_mean():
    attacks = (Search(every=3), Search(share=0.1), Search(share=0.5), Search(every=2), Search())
    losses = [DATA.loss({"w": run(FedAvg(**ALL), attack, rounds=2)[2]}) for attack in attacks]
    assert (np.diff(losses) > 0).all()


def test_a_slow_search_logs_its_progress(monkeypatch, caplog):
    monkeypatch.setattr(searching, "_QUIET", -1.0)
    with caplog.at_level(logging.INFO, "flwr"):
        run(FedAvg(**ALL), Search(), rounds=1)
    assert [record.args[0] for record in caplog.records if record.module == "searching"] == [*range(1, searching.TRIALS + 1)]


SKEWED = {
    "problem": {"name": "classification", "hidden": 16, "training": "local", "partition": "dirichlet", "samples": 600},
    **{"nodes": 5, "byzantine": 1, "rounds": 6, "compressor": "identity", "attack": "search"},
}


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["robust-compressed", "fed-trimmed-avg"])
def test_it_harms_more_than_the_fixed_attacks(strategy):
    scenario = Scenario.parse(SKEWED | {"strategy": strategy})
    searched, *fixed = (run_scenario(scenario.varied(attack=name))[-1] for name in ("search", "sign-flip", "hidden-ascent"))
    assert searched["accuracy"] <= min(record["accuracy"] for record in fixed) + 0.01


def test_the_loss_of_a_classifier_counts_errors_and_not_confidence():
    data = AttackerData.of_classifier(torch.nn.Linear(4, 4, bias=False), torch.eye(4), torch.tensor([0, 1, 2, 0]))
    assert [data.loss({"weight": scale * torch.eye(4)}) for scale in (0.01, 100.0)] == pytest.approx([0.25] * 2, abs=1e-3)


def test_a_single_logit_is_refused():
    with pytest.raises(ConfigurationError, match="logits"):
        AttackerData.of_classifier(torch.nn.Linear(4, 1), torch.eye(4), torch.tensor([0, 1, 1, 0])).loss({})


@pytest.mark.slow
def test_a_resumed_search_continues_its_curve(tmp_path):
    scenario = Scenario.parse(SKEWED | {"strategy": "robust-compressed", "rounds": 3, "attack": {"name": "search", "every": 3}})

    def interrupt(record):
        if record["round"] == 2:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        run_scenario(scenario, checkpoint=tmp_path, observe=interrupt)
    assert run_scenario(scenario, checkpoint=tmp_path)[-1]["loss"] == run_scenario(scenario)[-1]["loss"]


@pytest.mark.parametrize("field", [{"every": 0}, {"every": 1.5}, {"every": 7}, {"share": 0.0}, {"share": 1.5}])
def test_bad_parameters_are_named(field):
    with pytest.raises(ConfigurationError, match=next(iter(field))):
        run_scenario(Scenario.parse(SKEWED | {"attack": {"name": "search", **field}}))


@pytest.mark.parametrize(("given", "trim", "order"), [({}, 2, 1), ({"trim": 0, "norm_order": 2}, 0, 2)])
def test_the_grid_takes_the_trim_and_the_norm_from_the_server_unless_given(given, trim, order, monkeypatch):
    rounds, strategy = [], {"name": "norm-threshold", "trim": 0.4, "norm_order": 1}
    monkeypatch.setattr(Reversal, "craft", lambda self, seen, state: (rounds.append(seen) or seen.own, state))
    monkeypatch.setitem(globals(), "ColludingGrid", functools.partial(ColludingGrid, **given))
    run(FedAvg(), Reversal(), {f"robustcomp.strategy.{key}": value for key, value in strategy.items()}, rounds=1)
    (seen,) = rounds
    assert seen.trim == trim
    assert seen.norm(seen.own[0]) == pytest.approx(float(seen.own[0].norm(order)), rel=0.3)


class OwnSearch(SignFlip):
    name = "search"


def test_a_users_attack_cannot_take_its_name():
    fields = {"nodes": 5, "byzantine": 1, "rounds": 2, "attack": f"{__name__}:OwnSearch", "strategy": "fed-avg"}
    with pytest.raises(ConfigurationError, match="none that is taken"):
        run_scenario(Scenario.parse(fields))
