"""Nodes start from the arrays that they have, and what they have or claim changes only their own downloads."""

import os
import pickle
import tomllib

import numpy as np
import pytest
import torch
from flwr.app import ArrayRecord, Message, RecordDict
from flwr.server.strategy import FedAvg as OldFedAvg
from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping, FedAvg
from safetensors.numpy import save_file
from safetensors.torch import save_file as save_tensors

from flwr_robustcomp import Checkpointed, ConfigurationError, Settings, configured_mod, configured_strategy
from flwr_robustcomp._internal import heap
from flwr_robustcomp.clients import initial_arrays
from flwr_robustcomp.simulations.engines.clocked_grid import ClockedGrid
from flwr_robustcomp.simulations.trial.diff import _edit_manifest
from flwr_robustcomp.wire import deflated
from flwr_robustcomp.wire.downlink import records
from flwr_robustcomp.wire.downlink.records import RESEND, Resend, array_bytes, references_in
from tests.support.federation import Federation, noise, record

SHAPE = (256, 256)
PRETRAINED = {"encoder.0": noise(0, shape=SHAPE), "encoder.1": noise(1, shape=SHAPE)}
START = {"w": PRETRAINED["encoder.0"], "frozen": PRETRAINED["encoder.1"], "head": noise(2, shape=(3, 10))}
DENSE = array_bytes(record(START))


def fit(model, node, round_):
    pull = 0.05 * (noise(3, shape=SHAPE) + 0.3 * noise(4, node, shape=SHAPE) - model["w"])
    return model | {"w": (model["w"] + pull).astype(model["w"].dtype), "head": model["head"] + 1}


def federation_with(paths, *, mod=configured_mod, restarts=(), downlink=(), fit=fit, **table):
    """Return a federation with a node for each path or None. ``restarts`` has pairs of a round and a node."""

    def operated(message, context, call_next):
        node = context.node_config["partition-id"]
        if paths[node] is not None:
            context.node_config["robustcomp.initial-arrays"] = str(paths[node])
        if (message.content["config"]["server-round"], node) in restarts:
            context.state.clear()
        return mod(message, context, call_next)

    return Federation(fit, nodes=len(paths), mod=operated, downlink={"initial_arrays": True, **dict(downlink)}, **table)


def downloaded(federation, node):
    return sum(federation.bytes_down(*key) for key in federation.wire if key[2] == node)


def node_lines(caplog):
    return [line for line in caplog.messages if line.startswith("This node")]


@pytest.fixture
def file(tmp_path):
    save_file(PRETRAINED, tmp_path / "model.safetensors")
    return tmp_path / "model.safetensors"


@pytest.mark.parametrize("dtype", [np.float16, np.float32, np.float64])
@pytest.mark.parametrize("exact", [False, True])
def test_the_run_is_the_same_without_the_first_model_or_the_frozen_arrays(file, dtype, exact):
    start = {name: x.astype(dtype) for name, x in START.items()}
    holding, usual = (
        federation_with([file, file, None], downlink={"exact": exact}),
        Federation(fit, nodes=3, downlink={"exact": exact}),
    )
    np.testing.assert_equal(holding.run(start, 3), usual.run(start, 3))
    np.testing.assert_equal(holding.received, usual.received)
    assert holding.bytes_down("train", 1, 0) < 500 and downloaded(holding, 0) < DENSE / 14
    assert downloaded(holding, 2) < downloaded(usual, 2) + 500
    assert {key for key, exchanges in holding.wire.items() if len(exchanges) > 1} == {("train", 1, 2)}
    assert not usual.faults


def claiming_to_lack(rng):
    def mod(message, context, call_next):
        digests = sorted(references_in(message.content))
        if context.node_config["partition-id"] == 1 and len(digests) == 2:
            asks = Resend(lacks=(digests[rng.integers(2)], "not a digest"))
            return Message(RecordDict({RESEND: asks.record()}), reply_to=message)
        return configured_mod(message, context, call_next)

    return mod


@pytest.mark.parametrize("seed", range(4))
def test_what_other_nodes_have_or_claim_changes_no_model_and_no_download(file, tmp_path, seed):
    rng = np.random.default_rng(seed)
    np.savez(tmp_path / "revision.npz", START["frozen"], np.nextafter(START["w"], 9))
    paths = [file, file, *rng.permutation([None, tmp_path / "revision.npz", tmp_path / "missing", file])]
    options = {"restarts": {(rng.integers(2, 7), node) for node in range(6)}, "bits": [2, 0.5][seed % 2]}
    mixed, equal = federation_with(paths, mod=claiming_to_lack(rng), **options), federation_with([file] * 6, **options)
    sampling = {"rounds": 6, "fraction_train": [0.5, 0.9][seed // 2]}
    np.testing.assert_equal(mixed.run(START, **sampling), equal.run(START, **sampling))
    np.testing.assert_equal(mixed.received, equal.received)
    assert downloaded(mixed, 0) == downloaded(equal, 0) > 0
    replicas = {(round_, model["w"].tobytes()) for (_, round_, _), model in mixed.received.items()}
    assert len(replicas) == 6


def test_a_node_that_never_stops_asking_gets_two_resends(file):
    def mod(message, context, call_next):
        if context.node_config["partition-id"]:
            return configured_mod(message, context, call_next)
        asks = Resend(lacks=sorted(references_in(message.content))[:1])
        return Message(RecordDict({RESEND: asks.record()}), reply_to=message)

    federation = federation_with([file] * 4, mod=mod)
    federation.run(START, 2)
    assert max(map(len, federation.wire.values())) == 3
    assert [len(report.kept) for report in federation.strategy.reports] == [3, 3]


def test_a_large_new_array_costs_an_exchange_and_only_its_own_bytes(file):
    federation = federation_with([file] * 2)
    federation.run(START | {"head": noise(2, shape=(20, 100))}, 1)
    assert len(federation.wire["train", 1, 0]) == 2 and 6500 < downloaded(federation, 0) < 7500


def test_a_restarted_node_gets_the_changes_while_they_are_smaller_than_the_model(file):
    start = {name: START[name] for name in ("w", "head")}
    dense = array_bytes(record(start))
    federation = federation_with([file] * 3, restarts={(4, 0), (20, 1)})
    federation.run(start, 32)
    assert federation.bytes_down("train", 4, 0) < 4.2 * dense / 16
    assert array_bytes(federation.wire["train", 20, 1][-1][0]) == dense
    assert array_bytes(federation.strategy.downlink_encoder.save()["robustcomp.downlink.changes"]) < dense


@pytest.mark.parametrize("exact", [False, True])
def test_a_late_node_gets_the_dense_model_if_it_lacks_a_huge_first_one(file, exact, monkeypatch):
    def run():
        paths = [file] * 3

        def losing_the_file(model, node, round_):
            paths[0] = file.with_name("missing")
            return fit(model, node, round_)

        federation = federation_with(paths, fit=losing_the_file, restarts={(3, 0), (3, 1)}, downlink={"exact": exact})
        federation.run(START, 4)
        return federation

    usual = run()
    monkeypatch.setattr(heap, "_HUGE", 1)
    huge = run()
    np.testing.assert_equal(huge.received, usual.received)
    assert all(len(report.kept) == 3 for report in huge.strategy.reports)
    assert array_bytes(huge.wire["train", 3, 0][-1][0]) == DENSE
    assert downloaded(huge, 1) == downloaded(usual, 1)
    kept, usually_kept = (
        array_bytes(each.strategy.downlink_encoder.save()["robustcomp.downlink.changes"]) for each in (huge, usual)
    )
    assert kept < usually_kept - DENSE / 4


def test_later_messages_hash_nothing(file, monkeypatch):
    hashed, digest_of = [], records.reference_digest
    for module in (records, initial_arrays):
        monkeypatch.setattr(module, "reference_digest", lambda stored: hashed.append(stored.shape) or digest_of(stored))
    federation_with([file] * 2).run(START, 2, fraction_evaluate=1.0)
    early = len(hashed)
    federation_with([file] * 2).run(START, 5, fraction_evaluate=1.0)
    assert len(hashed) == 2 * early > 0


def test_new_nodes_of_a_resumed_run_start_from_their_arrays(file, tmp_path):
    def saved(strategy):
        return Checkpointed(strategy, tmp_path / "run")

    federation_with([file] * 3, compressor={"bits": 0.5}).run(START, 3, wrap=saved)
    resumed = federation_with([file] * 3, compressor={"bits": 0.5})
    np.testing.assert_equal(
        resumed.run(START, 5, wrap=saved), federation_with([file] * 3, compressor={"bits": 0.5}).run(START, 5)
    )
    assert downloaded(resumed, 0) < DENSE / 16


def test_a_slow_node_without_the_file_joins_asynchronous_rounds(file):
    federation = federation_with([None, *[file] * 4], arrivals={"asynchronous": True})
    federation.grid = ClockedGrid(federation.grid, lambda node, size: 2.5 if node == 0 else 1.0)
    federation.run(START, 12)
    rounds = [round_ for _, round_, node in federation.received if node == 0]
    assert len(rounds) > 2 and downloaded(federation, 0) < DENSE * (27 + 11) / 32  # the first model, and 11 changes of half
    for round_ in rounds:
        np.testing.assert_equal(federation.received["train", round_, 0], federation.received["train", round_, 1])


def test_a_trial_adds_its_downlink_beside_the_setting():
    manifest = "[tool.flwr.app.config]\nrobustcomp.downlink.initial_arrays = true\n"
    edited = tomllib.loads(_edit_manifest(manifest, {"robustcomp.downlink": "auto"}, None))
    assert edited["tool"]["flwr"]["app"]["config"]["robustcomp"]["downlink"] == {"initial_arrays": True, "name": "auto"}


class Subclass(FedAvg):
    def configure_train(self, *arguments):
        return list(super().configure_train(*arguments))


@pytest.mark.parametrize(
    "stock", [Subclass, lambda: DifferentialPrivacyServerSideFixedClipping(FedAvg(), 0.001, 100.0, 3)], ids=["subclass", "dp"]
)
def test_it_works_under_an_own_strategy(file, stock):
    federation = federation_with([file, file, None])
    federation.run(START, 2, strategy=configured_strategy(stock(), federation.config))
    assert federation.bytes_down("train", 1, 0) < 500
    np.testing.assert_equal(federation.received["train", 2, 0], federation.received["train", 2, 2])


def write_shards(folder):
    (folder / "part").mkdir()
    for name, x in PRETRAINED.items():
        save_file({name: x}, folder / "part" / f"{name}.safetensors")
    (folder / "part" / "damaged.safetensors").write_bytes(b"no weights")
    (folder / "part" / "model.safetensors.index.json").write_text("{}")


@pytest.mark.parametrize(
    ("name", "write"),
    [
        (".", write_shards),
        ("part/model.safetensors.index.json", write_shards),
        ("a.npz", lambda folder: np.savez_compressed(folder / "a.npz", "a text", {"pickled": 1}, *PRETRAINED.values())),
        ("a.npz", lambda folder: np.savez(folder / "a.npz", *(np.asfortranarray(x, ">f4") for x in PRETRAINED.values()))),
    ],
)
def test_each_kind_of_file_is_read(tmp_path, name, write):
    write(tmp_path)
    federation = federation_with([tmp_path / name] * 2)
    federation.run(START, 1)
    assert not federation.faults and downloaded(federation, 0) < 500


def test_a_file_in_bfloat16_serves_a_model_in_float32(tmp_path):
    tensors = {name: torch.tensor(x).bfloat16() for name, x in START.items()}
    save_tensors(tensors, tmp_path / "model.safetensors")
    federation = federation_with([tmp_path] * 2)
    federation.run({name: tensor.float().numpy() for name, tensor in tensors.items()}, 1)
    assert not federation.faults and downloaded(federation, 0) < 500


class MakesFolder:
    def __init__(self, path):
        self.path = path

    def __reduce__(self):
        return os.mkdir, (self.path,)


def test_a_useless_file_costs_one_line_and_is_never_unpickled(file, tmp_path, caplog):
    trap = MakesFolder(tmp_path / "unpickled")
    contents = {"cut.safetensors": file.read_bytes()[:-9], "empty.npz": b"", "a.npz": pickle.dumps(trap), "a.pt": b"PK"}
    for name, content in contents.items():
        (tmp_path / name).write_bytes(content)
    np.savez(tmp_path / "objects.npz", np.array([trap]))
    (tmp_path / "folder").mkdir()
    paths = [tmp_path / name for name in (*contents, "objects.npz", "folder", "missing.npz")]
    federation = federation_with(paths)
    np.testing.assert_equal(federation.run(START, 3), Federation(fit, nodes=len(paths)).run(START, 3))
    assert [sum(str(path) in line for line in caplog.messages) for path in paths] == [1] * len(paths)
    assert not trap.path.exists()


def own_arrays(context):
    tensors = {name: torch.nn.Parameter(torch.tensor(x)) for name, x in PRETRAINED.items()}
    return [PRETRAINED, list(PRETRAINED.values()), tensors, ArrayRecord(tensors), "a/path"][context.node_config["partition-id"]]


def test_a_function_returns_arrays_in_any_usual_form_or_fails_with_one_line(caplog):
    federation = Federation(fit, nodes=6, downlink={"initial-arrays": f"{__name__}:own_arrays"})
    federation.run(START, 3)
    assert [federation.bytes_down("train", 1, node) < 500 for node in range(6)] == [True] * 4 + [False] * 2
    assert len(node_lines(caplog)) == 2


def test_a_file_that_the_run_does_not_ask_for_is_mentioned_once(file, caplog):
    federation = federation_with([file, None], downlink={"initial_arrays": False})
    federation.run(START, 3)
    assert not federation.faults and caplog.text.count("robustcomp.downlink.initial_arrays") == 1


@pytest.mark.parametrize("value", ["/models/model.safetensors", "model.npz", "", 1])
def test_the_run_config_names_no_path(value):
    with pytest.raises(ConfigurationError, match="initial_arrays must be"):
        Settings.from_run_config({"robustcomp.downlink.initial_arrays": value})


def test_the_old_api_refuses_it():
    with pytest.raises(ConfigurationError, match="initial_arrays"):
        configured_strategy(OldFedAvg(), {"robustcomp.downlink.initial_arrays": True})


@pytest.mark.parametrize("lacking", [0, 1, 2])
def test_the_first_model_is_coded_only_if_a_node_needs_it_and_then_once(lacking, file, monkeypatch):
    coded, encode = [], deflated.encode
    monkeypatch.setattr(deflated, "encode", lambda stored: coded.append(stored.shape) or encode(stored))
    federation = federation_with([None] * lacking + [file] * 3)
    federation.run(START, 3)
    assert coded == [SHAPE] * (2 if lacking else 0)
    assert not any(report.rejected for report in federation.strategy.reports)
