"""No client chooses the server's cost: counted in decoded coordinates, per reply."""

import collections
import tempfile

import numpy as np
import pytest
import torch
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAdam, FedAvg, FedAvgM

from flwr_robustcomp import (
    Arraywise,
    Drive,
    Eden,
    Identity,
    L1Sign,
    NonZeros,
    RobustCompressed,
    Sign,
    SparseTernary,
    TopK,
    configured_strategy,
    wire,
)
from flwr_robustcomp.compressors import COMPRESSORS
from flwr_robustcomp.defence.default import RECIPE
from flwr_robustcomp.filters import FILTERS
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.strategies import Arrivals
from flwr_robustcomp.theory.catalogue import CATALOGUE

SHAPE, NODES = (130, 64), 15
D = SHAPE[0] * SHAPE[1]
ODD = {"one zero": (0, 0), "one row": 3, "most rows": slice(5, 125), "everything": ...}


@pytest.fixture
def decoded(monkeypatch):
    """Count the coordinates that any compressor writes out, with blocks so small that a model needs many."""
    monkeypatch.setattr("flwr_robustcomp.compressors.columns._BLOCK_BYTES", 4 * D)
    counts = collections.Counter()

    def counting(method):
        def counted(self, payloads):
            if not counts["depth"]:
                counts["coordinates"] += sum(p.size for p in payloads) if isinstance(payloads, list) else payloads.size
            counts["depth"] += 1
            try:
                return method(self, payloads)
            finally:
                counts["depth"] -= 1

        return counted

    for cls in COMPRESSORS.values():
        for name in ("decode", "decompress_rows", "_rotated"):
            if hasattr(cls, name):
                monkeypatch.setattr(cls, name, counting(getattr(cls, name)))
    return counts


def play(strategy, counts, odd=0, zeros=(0, 0)):
    """Return the models' worth of coordinates that a round decodes, and the new model."""
    model, rng = ArrayRecord({"w": torch.zeros(SHAPE)}), np.random.default_rng(0)
    requests = strategy.configure_train(1, model, ConfigRecord(), InProcessGrid(ClientApp(), NODES))
    (span,), replies = strategy.receiver.expected.spans, []
    for node, request in enumerate(sorted(requests, key=lambda request: request.metadata.dst_node_id)):
        x, q = torch.from_numpy(rng.standard_normal(SHAPE, np.float32)), span.compressor
        if node < odd:
            x[zeros] = x[1, :node] = 0
        arrays = ArrayRecord({span.name or wire.MODEL_ARRAY: wire.pack(q.compress(x.reshape(span.shape), rng), q)})
        replies.append(Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}), reply_to=request))
    counts.clear()
    arrays, _ = strategy.aggregate_train(1, replies)
    assert arrays is not None and not strategy.reports[-1].rejected
    return counts["coordinates"] / D, arrays["w"].numpy()


@pytest.mark.parametrize("zeros", ODD)
def test_filters_on_inner_products_decode_no_reply_of_one_bit_whatever_its_zeros(decoded, zeros):
    models, _ = play(RobustCompressed(compressor=Arraywise(1), filters="multi-krum"), decoded, NODES, ODD[zeros])
    assert models == 0


CASES = [
    *(
        {"compressor": q, "granularity": "array", "filters": RECIPE, "rule": rule}
        for q in [*(entry.configurations[0] for entry in CATALOGUE.values()), TopK(ratio=0.1, values=L1Sign())]
        for rule in (["mean"] if q.sparse or isinstance(q, Drive) else ["mean", "median"])  # see the test below
    ),
    *({"compressor": Drive(), "filters": name} for name, cls in FILTERS.items() if set(cls(1).looks_at) <= {"signs"}),
    {"compressor": Drive(), "filters": "fools-gold", "memory": 0.9},
    {"compressor": Drive(), "root": lambda _, arrays: ArrayRecord({"w": torch.ones(SHAPE)})},
    {"compressor": Arraywise(1), "sketch": 2048, "seed": 0},
    {"compressor": L1Sign(), "sketch": 2048, "seed": 0},
]


@pytest.mark.slow
@pytest.mark.parametrize(
    "options", CASES, ids=lambda case: f"{case['compressor'].name}-{case.get('rule', case.get('filters'))}"
)
def test_an_odd_reply_costs_its_own_decoding_and_no_more(decoded, options):
    clean, _ = play(RobustCompressed(**options), decoded)
    assert clean <= 4 * NODES
    for odd, zeros in [(1, "one zero"), (3, "most rows")]:
        assert play(RobustCompressed(**options), decoded, odd, ODD[zeros])[0] <= clean + 4 * odd


@pytest.mark.parametrize("options", [{"filters": RECIPE, "rule": "median"}, {"sketch": 2048, "seed": 0}], ids=str)
def test_replies_of_drive_with_other_zeros_share_no_basis_and_are_decoded_once_more(decoded, options):
    clean, _ = play(RobustCompressed(compressor=Drive(), **options), decoded)
    assert play(RobustCompressed(compressor=Drive(), **options), decoded, 1)[0] <= clean + NODES + 4


@pytest.mark.slow
@pytest.mark.parametrize("q", [entry.configurations[0] for entry in CATALOGUE.values()], ids=lambda q: q.name)
def test_the_stages_by_array_decode_a_whole_reply_twice_at_most(decoded, q):
    options = {"compressor": q, "granularity": "array"}
    for odd, zeros in [(0, "one zero"), (3, "most rows")]:
        filtering, _ = play(RobustCompressed(**options, filters=RECIPE), decoded, odd, ODD[zeros])
        by_array, _ = play(RobustCompressed(**options, stages={"response": False}), decoded, odd, ODD[zeros])
        assert by_array <= filtering + 2 * NODES
        assert play(RobustCompressed(**options), decoded, odd, ODD[zeros])[0] <= by_array + NODES, "the response, once more"


@pytest.mark.slow
@pytest.mark.parametrize("values", [L1Sign(), Sign(), Eden(), Drive(), Drive(rotate=False), SparseTernary(ratio=0.2)], ids=repr)
@pytest.mark.parametrize("frozen", [0, 700, 5000])
@pytest.mark.parametrize("odd", [1, 4, 7])
def test_products_of_mixed_supports_are_those_of_the_decoded_vectors(values, frozen, odd):
    rng, q = np.random.default_rng(odd), NonZeros(values)
    x = rng.standard_normal((9, 5000))
    x[odd:, :frozen] = 0
    x[:odd] *= rng.random((odd, 5000)) < 0.7
    payloads = [q.compress(torch.from_numpy(row)) for row in rng.permutation(x)]
    rows = q.decompress_rows(payloads).numpy()
    np.testing.assert_allclose(q.inner_products(payloads), rows @ rows.T, atol=1e-8)


def test_without_room_for_a_file_vectors_are_decoded_again(decoded, monkeypatch, tmp_path):
    once, expected = play(RobustCompressed(compressor=Identity()), decoded)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    often, model = play(RobustCompressed(compressor=Identity()), decoded)
    assert often > once and np.array_equal(model, expected)


def test_replies_that_wait_on_disk_are_expanded_once(decoded):
    in_memory, on_disk = (
        play(RobustCompressed(compressor=Drive(), arrivals=arrivals), decoded, NODES, ODD["most rows"])
        for arrivals in (None, Arrivals(memory_limit=1e-9))
    )
    assert in_memory[0] == on_disk[0] > 0 and np.array_equal(in_memory[1], on_disk[1])


@pytest.mark.parametrize("stock", [FedAvg, FedAdam, FedAvgM])
def test_flowers_own_code_gets_the_mean_without_a_reply_for_any_node(monkeypatch, decoded, stock):
    strategy = configured_strategy(stock(), {"robustcomp.compressor": "drive"})
    monkeypatch.setattr("flwr_robustcomp.strategies.hosting.decoded_replies.reply_content", None)
    monkeypatch.setattr("flwr_robustcomp.strategies.hosting.decoding.KeptUpdates._decode", None)
    _, model = play(strategy, decoded)
    assert model.any()
