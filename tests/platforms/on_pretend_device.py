"""The tests that need the pretend device. It cannot be removed from a process, so test_pretend_device.py starts one for them.

To run some of them: ``pytest tests/platforms/on_pretend_device.py -k root``.
"""

import math

import pytest
import torch
from flwr.app import MetricRecord
from flwr.clientapp.mod import fixedclipping_mod
from flwr.serverapp.strategy import (
    DifferentialPrivacyClientSideFixedClipping,
    DifferentialPrivacyServerSideFixedClipping,
    FedAdam,
    FedAvg,
)

from flwr_robustcomp import Aggregator, Checkpointed, TrustedRoot, configured_mod, configured_strategy, from_arrays
from flwr_robustcomp.clients import PAGE, ClientMomentum, LocalPrivacy, logit_adjusted_loss
from flwr_robustcomp.clients.attacks import ATTACK_MODS
from flwr_robustcomp.clients.research.second_order import newton_direction
from flwr_robustcomp.observers import Observer
from flwr_robustcomp.observers.records.curves import read_curves
from flwr_robustcomp.randomness import isolated_globals
from flwr_robustcomp.simulations import InProcessGrid, Scenario, run_scenario
from flwr_robustcomp.simulations.problems.classification import Classification
from flwr_robustcomp.simulations.problems.models import device_of
from tests.platforms import gpu_app
from tests.simulations.trial.tiny_app import run as run_app
from tests.support.apps import app, node, request
from tests.support.optional import needs_byzfl
from tests.support.parts.attacks import READY
from tests.support.parts.compressors import COMPONENTS
from tests.support.pretend_device import DEVICE

CPU = torch.device("cpu")
NODES = 5
DEFENCE = {"name": "robust-compressed", "trim": 1}
NETWORK = "tests.platforms.gpu_app:network"
PLACED_NETWORK = "tests.platforms.gpu_app:placed_network"


@pytest.fixture(autouse=True)
def _no_default_device_is_left():
    yield
    torch.set_default_device(None)


@pytest.fixture
def by_default():
    torch.set_default_device(DEVICE)


@pytest.fixture(params=["moved", "default"])
def either_way(request):
    """An app moves its tensors to the device, or also makes that torch's default."""
    torch.set_default_device(DEVICE if request.param == "default" else None)


def federate(stock=None, config=None, *, mods=(), rounds=2, batch_norm=False, evaluate_fn=None, folder=None, **options):
    """Run the app with the two lines, check that every round took a step and rejected nobody, and return the result."""
    config = config or {}
    strategy = configured_strategy(stock or FedAvg(fraction_evaluate=0.0), config, **options)
    runner = strategy if folder is None else Checkpointed(strategy, folder)
    with InProcessGrid(gpu_app.client_app([configured_mod, *mods]), NODES, run_config=config) as grid:
        result = runner.start(grid, gpu_app.initial(batch_norm=batch_norm), rounds, evaluate_fn=evaluate_fn)
    assert strategy.reports[-1].round_ == rounds
    assert [(report.skipped, list(report.rejected)) for report in strategy.reports] == [(None, [])] * len(strategy.reports)
    return result


def curve(problem, **fields):
    problem = {"name": "classification", "training": "local", "samples": 100, "eval_examples": 50, **problem}
    records = run_scenario(Scenario.parse({"nodes": NODES, "rounds": 2, "problem": problem, "strategy": DEFENCE, **fields}))
    assert [(record["rejected"], record["kept"] > 0) for record in records[1:]] == [({}, True)] * 2
    return [record["loss"] for record in records]


def draws():
    return torch.rand(4, device=DEVICE).tolist()


def test_the_device_is_as_strict_as_a_gpu():
    tensor = torch.ones(2, device=DEVICE)
    with pytest.raises(TypeError, match="NumPy"):
        tensor.numpy()
    with pytest.raises(RuntimeError, match="two devices"):
        tensor + torch.ones(2)
    state = torch.get_rng_state()
    assert draws() != draws()
    assert torch.get_rng_state().equal(state)


# -- the two lines -------------------------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("either_way")
@pytest.mark.parametrize("config", [{}, {"robustcomp.bits": "auto"}, {"robustcomp.bits": 0.25}], ids=["two", "auto", "folded"])
def test_the_two_lines_train(config):
    reports = []
    result = federate(config=config, rounds=5, evaluate_fn=gpu_app.evaluate, on_round=reports.append)
    assert reports[-1].bytes_received < reports[-1].bytes_dense / 8
    assert result.evaluate_metrics_serverapp[5]["loss"] < result.evaluate_metrics_serverapp[0]["loss"]


@pytest.mark.usefixtures("by_default")
def test_batch_statistics_are_aggregated():
    assert from_arrays(federate(batch_norm=True).arrays)["2.running_mean"].any()


@pytest.mark.usefixtures("either_way")
@pytest.mark.parametrize("filters", [None, "fl-trust"])
def test_a_root_may_return_tensors_on_the_device(filters):
    rounds = []

    def train(server_round, arrays):
        rounds.append(server_round)
        return gpu_app.trained(arrays, *gpu_app.examples(NODES))

    federate(config={"robustcomp.strategy.filters": filters} if filters else {}, root=TrustedRoot(train, gpu_app.loss))
    assert set(rounds) == {1, 2}


@pytest.mark.usefixtures("by_default")
def test_callbacks_see_the_users_device():
    seen = set()

    def noting(name, function):
        def call(*args, **options):
            seen.add((name, torch.zeros(1).device))
            return function(*args, **options)

        return call

    class Overriding(FedAvg):
        configure_train = noting("configure_train", FedAvg.configure_train)
        aggregate_train = noting("aggregate_train", FedAvg.aggregate_train)

    class Watching(Observer):
        __call__ = noting("report", lambda *_: None)
        evaluated = noting("evaluated", lambda *_: None)

    federate(
        Overriding(fraction_evaluate=0.0, train_metrics_aggr_fn=noting("metrics", lambda *_: MetricRecord())),
        mods=[noting("client", lambda message, context, call_next: call_next(message, context))],
        evaluate_fn=noting("evaluate_fn", gpu_app.evaluate),
        root=noting("root", lambda _, arrays: gpu_app.trained(arrays, *gpu_app.examples(NODES))),
        on_round=Watching(),
    )
    names = ["configure_train", "aggregate_train", "report", "evaluated", "metrics", "client", "evaluate_fn", "root"]
    assert seen == {(name, DEVICE) for name in names}


@pytest.mark.usefixtures("by_default")
def test_the_function_of_initial_arrays_sees_the_users_device(monkeypatch, caplog):
    seen = set()

    def weights(context):
        torch.manual_seed(0)
        module = gpu_app.network()
        seen.add(device_of(module))
        return module.state_dict()

    monkeypatch.setattr(gpu_app, "weights", weights, raising=False)
    federate(config={"robustcomp.downlink.initial_arrays": "tests.platforms.gpu_app:weights"})
    assert seen == {DEVICE}
    assert "lacks" not in caplog.text


@pytest.mark.usefixtures("by_default")
def test_a_run_resumes_from_its_checkpoint(tmp_path):
    first = federate(FedAdam(fraction_evaluate=0.0), folder=tmp_path)
    evaluated = []
    second = federate(FedAdam(fraction_evaluate=0.0), rounds=3, folder=tmp_path, evaluate_fn=lambda t, _: evaluated.append(t))
    assert 1 not in evaluated
    assert not from_arrays(second.arrays)["1.weight"].equal(from_arrays(first.arrays)["1.weight"])


@pytest.mark.usefixtures("by_default")
@pytest.mark.parametrize(
    ("wrapper", "mods"),
    [(DifferentialPrivacyServerSideFixedClipping, []), (DifferentialPrivacyClientSideFixedClipping, [fixedclipping_mod])],
)
def test_flowers_privacy_wrappers_run(wrapper, mods):
    federate(wrapper(FedAvg(fraction_evaluate=0.0), 0.01, 0.5, NODES), mods=mods)


@pytest.mark.usefixtures("by_default")
@pytest.mark.parametrize(
    "mod",
    [PAGE(1e-9, rewind=True), ClientMomentum(0.5), LocalPrivacy(epsilon=8.0, delta=1e-5, replies=2, clipping_norm=0.5)],
    ids=lambda mod: type(mod).__name__,
)
def test_the_mods_run(mod):
    federate(mods=[mod])


@pytest.mark.usefixtures("by_default")
@pytest.mark.parametrize("name", [name for name in ATTACK_MODS if name in READY])
def test_every_attack_mod_runs_in_an_app(name):
    federate(mods=[ATTACK_MODS[name](partitions=[0])])


# -- Aggregator ----------------------------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("either_way")
@pytest.mark.parametrize("whole", [False, True], ids=["updates", "models"])
def test_the_aggregator_returns_the_cpus_result_on_the_inputs_device(whole):
    start = gpu_app.initial(batch_norm=True)
    models = [gpu_app.trained(start, *gpu_app.examples(partition)) for partition in range(NODES)]

    def aggregated(device):
        model, *vectors = ({name: t.to(device) for name, t in state.items()} for state in [from_arrays(start), *models])
        aggregate = Aggregator(trim=1, momentum=True, seed=0)
        if whole:
            return [aggregate(vectors, model=model) for _ in range(2)][-1]
        return [aggregate([{name: model[name] - vector[name] for name in model} for vector in vectors]) for _ in range(2)][-1]

    on_device = aggregated(DEVICE)
    torch.set_default_device(None)
    for name, tensor in aggregated(CPU).items():
        assert on_device[name].device == DEVICE
        assert on_device[name].cpu().equal(tensor)


def test_the_adjusted_loss_takes_labels_and_logits_on_the_device():
    labels, logits = torch.tensor([0, 0, 2], device="cpu"), torch.zeros(3, 4, device="cpu")
    there = logit_adjusted_loss(list(labels.to(DEVICE)), 4, torch.ones(4, device=DEVICE))(logits.to(DEVICE), labels.to(DEVICE))
    assert there.item() == pytest.approx(logit_adjusted_loss(labels, 4)(logits, labels).item())


def test_the_newton_direction_stays_on_the_device():
    gradient = torch.tensor([2.0, 4.0], device=DEVICE)
    assert newton_direction(gradient, torch.diag(gradient)).tolist() == pytest.approx([1.0, 1.0])


# -- generators ----------------------------------------------------------------------------------------------------------------


def test_a_callback_neither_draws_nor_changes_the_apps_numbers():
    torch.manual_seed(0)
    expected = draws()
    torch.manual_seed(0)
    with isolated_globals("test"):
        assert draws() != expected
        torch.manual_seed(42)
    assert draws() == expected


@pytest.mark.parametrize("rewind", [True, None])
def test_page_rewinds_the_devices_generator_or_warns(rewind, caplog):
    drawn = []
    client = app(lambda model: drawn.append(tuple(draws())) or model, [PAGE(1e-9, rewind=rewind)])
    context = node()
    for round_ in (1, 2, 3):
        client(request({"w": torch.zeros(3)}, round_=round_), context)
    assert len(set(drawn)) == (3 if rewind else 5)
    assert ("rewind=True" in caplog.text) == (rewind is None)


def test_a_seed_fixes_dropout_and_leaves_the_users_numbers():
    curves = []
    for users_seed in (1, 2):
        torch.manual_seed(users_seed)
        expected = draws()
        torch.manual_seed(users_seed)
        curves.append(curve({"model": NETWORK, "device": str(DEVICE)}))
        assert draws() == expected
    assert curves[0] == curves[1]


# -- scenarios -----------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("device", "trains_on"), [("auto", DEVICE), (str(DEVICE), DEVICE), ("cpu", CPU)])
def test_a_model_function_may_return_its_module_on_the_device(device, trains_on):
    problem = Classification(NODES, 0, model=PLACED_NETWORK, device=device)
    module, *_ = problem.attackers_sample(1, lambda labels, classes: labels)
    assert device_of(module) == trains_on
    assert {tensor.device for tensor in problem.initial().values()} == {CPU}
    assert curve({"model": PLACED_NETWORK, "device": device}) == pytest.approx(curve({"model": NETWORK, "device": "cpu"}))


@pytest.mark.usefixtures("either_way")
@pytest.mark.parametrize("training", ["gradient", "minibatch", "local"])
def test_a_built_in_model_has_the_cpus_curve(training):
    problem = {"model": "mlp", "hidden": 8, "training": training}
    on_device = curve({**problem, "device": str(DEVICE)}, root_samples=20)
    torch.set_default_device(None)
    assert on_device == pytest.approx(curve({**problem, "device": "cpu"}, root_samples=20))


@pytest.mark.usefixtures("by_default")
@pytest.mark.parametrize("name", READY)
def test_every_attack_runs_in_a_scenario(name):
    losses = curve({"model": PLACED_NETWORK}, byzantine=1, attack=name)
    assert all(map(math.isfinite, losses))


@pytest.mark.usefixtures("by_default")
@pytest.mark.parametrize("name", COMPONENTS)
def test_every_compressor_runs(name):
    curve({"model": PLACED_NETWORK}, compressor=COMPONENTS[name], granularity="array")


@needs_byzfl
@pytest.mark.usefixtures("by_default")
def test_byzfl_computes_on_the_cpu():
    curve({"model": PLACED_NETWORK}, strategy={"name": "byzfl", "aggregator": "MDA", "trim": 1})


# -- trial ---------------------------------------------------------------------------------------------------------------------

TRIAL_APP = {
    "pyproject.toml": """[project]
name = "gpu"
dependencies = ["flwr"]

[tool.flwr.app.components]
serverapp = "gpu:server"
clientapp = "gpu:client"
""",
    "gpu.py": """import torch
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg
from tests.platforms import gpu_app

torch.set_default_device(gpu_app.DEVICE)
client = ClientApp()
client.train()(gpu_app.train)
server = ServerApp()

@server.main()
def main(grid, context):
    strategy = FedAvg(fraction_evaluate=0.0)
    strategy.start(grid, gpu_app.initial(), 2, evaluate_fn=gpu_app.evaluate)
""",
}


@pytest.fixture
def app_folder(tmp_path):
    folder = tmp_path / "app"
    folder.mkdir()
    for name, text in TRIAL_APP.items():
        (folder / name).write_text(text, "utf-8")
    return folder


def test_attackers_search_with_the_apps_own_training(app_folder):
    honest = run_app(app_folder)
    attacked = run_app(app_folder, byzantine=1, attack="search")
    assert honest[-1]["server.loss"] < attacked[-1]["server.loss"] < math.inf


def test_a_trial_runs(app_folder, tmp_path, main, monkeypatch):
    monkeypatch.setattr("flwr_robustcomp.simulations.report.page.STILLS", 0)
    monkeypatch.setattr("flwr_robustcomp.simulations.trial.plan._ATTACKS", [{"name": "gradient-ascent", "per": "array"}])
    result = main("trial", app_folder, "--nodes", str(NODES), "--seeds", "1", "--jobs", "1", "--out", "out")
    assert result.returncode == 0, result.stderr
    curves = read_curves(tmp_path / "out").values()
    assert {len(records) for records in curves} == {3}
    assert not any(record.get("rejected") for records in curves for record in records)
