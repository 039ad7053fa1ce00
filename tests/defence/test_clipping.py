"""The default defence bounds each array and each coordinate, in whatever form an attacker sends its update."""

import tracemalloc

import numpy as np
import pytest
import torch

from flwr_robustcomp import Arraywise, Identity, RobustCompressed, kernels, wire
from flwr_robustcomp.compressors.arraywise.windows import Windows
from flwr_robustcomp.compressors.by_array import DOUBLINGS, FLOOR, Clipping, PackedArrays
from flwr_robustcomp.defence.stages.comparison import Comparison
from flwr_robustcomp.defence.stages.limits import ArrayClipping
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.ops.clipping import ClippedSum
from tests.support.clipped_sums import write_clipped
from tests.support.effort import effort
from tests.support.rounds import SAMPLING, answer, ask, moved
from tests.support.uneven_arrays import LAYOUT, MODEL, PLACES, SHAPES, honest

FORMS = ("arraywise", "exact", "identity", "per array")


def play(rows, form="arraywise", attackers=0, rounds=1, **options):
    """Return the strategy, its step, and the decoded updates. The first nodes use the form, if their server reads another."""
    ours, granularity = Identity() if form == "identity" else Arraywise(), "array" if form == "per array" else "model"
    strategy = RobustCompressed(compressor=ours, granularity=granularity, **options, **SAMPLING)
    theirs = {"exact": Arraywise().with_exact(range(len(SHAPES)))}.get(form, ours)
    replies = [
        answer(message, torch.tensor(x).float(), theirs if i < attackers else ours, model=MODEL, granularity=granularity)
        for i, (message, x) in enumerate(zip(ask(strategy, len(rows), MODEL), rows, strict=True))
    ]
    packed = [map(wire.unpack_trusted, reply.content["arrays"].values(), [LAYOUT.shapes] * 4) for reply in replies[attackers:]]
    decoded = np.array([torch.cat([q.decode(payload) for q, payload in arrays]) for arrays in packed])
    step = [moved(strategy, replies, MODEL).numpy() for _ in range(rounds)][-1]
    assert not strategy.reports[-1].rejected
    return strategy, step, decoded


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("seed", range(effort(12, 400)))
def test_no_array_and_no_coordinate_moves_much_further_than_an_honest_node_moves_it(form, seed):
    rng = np.random.default_rng(seed)
    m = int(rng.choice([3, 4, 5, 7, 10, 16]))
    trim = -(-m // 5)
    rows = [honest(rng) for _ in range(m)]
    for x in rows[:trim]:  # move a share of the length to one array, or to few of its weights
        place, length = PLACES[rng.choice(list(SHAPES))], np.linalg.norm(x) * rng.choice([0.03, 0.3, 0.6, 4])
        aimed = rng.choice(np.arange(place.start, place.stop), rng.choice([1, 5, 5000]))
        x[aimed] = length / np.sqrt(np.unique(aimed).size)
    _, step, decoded = play(rows, form, trim)
    for place in PLACES.values():
        assert np.linalg.norm(step[place]) <= ArrayClipping.margins[1] * np.linalg.norm(decoded[:, place], axis=1).max()
    common = 2 * np.count_nonzero(decoded, axis=0) > m
    largest = abs(decoded).max(axis=0)
    floors = np.concatenate([np.full_like(largest[place], FLOOR * largest[place].max()) for place in PLACES.values()])
    assert (abs(step) <= 1.0001 * Comparison.most_heterogeneity * 2**DOUBLINGS * np.maximum(largest, floors))[common].all()


@pytest.mark.parametrize("form", FORMS)
def test_one_node_of_five_gains_nothing_by_aiming_an_arrays_length_at_one_weight(form):
    rng = np.random.default_rng(0)
    rows, first = [honest(rng) for _ in range(5)], PLACES["head"].start
    rows[0][first] = 30
    _, step, decoded = play(rows, form, 1)
    assert abs(step[first]) <= abs(decoded[:, first]).max()


@pytest.mark.parametrize(("name", "stage"), [("bias", "array-clipping"), ("conv", "coordinate-limit")])
def test_the_report_and_the_log_name_the_stage_the_node_and_the_array(name, stage, caplog):
    rng = np.random.default_rng(0)
    rows = [honest(rng) for _ in range(5)]
    rows[0][PLACES[name]] = 0
    rows[0][PLACES[name]][:3] = 6000 if name == "conv" else 100
    with caplog.at_level("INFO", logger="flwr"):
        strategy, _, _ = play(rows, "identity", filters="array-clipping+coordinate-limit")
    verdict = strategy.reports[-1].filtered[1000]
    assert (verdict.filter, verdict.array) == (stage, name) and 0 < verdict.share < 1
    assert f"[1000] {verdict}" in caplog.text and repr(name) in str(verdict)


def test_an_update_with_its_length_in_another_array_is_dropped():
    rng = np.random.default_rng(0)
    rows = [honest(rng) for _ in range(5)]
    rows[0][PLACES["conv"]] /= 2
    rows[0][PLACES["head"]] *= 300
    rows[1][PLACES["conv"]] = 0  # freezing a layer is no excess
    report = play(rows)[0].reports[-1]
    assert list(report.trimmed) == [1000] and (report.filtered[1000].filter, report.filtered[1000].array) == (
        "overreach",
        "head",
    )


@pytest.mark.parametrize(("form", "weights"), [*((form, 1) for form in FORMS), ("arraywise", 40)])
def test_an_update_with_most_of_its_squared_length_on_few_weights_is_dropped_and_the_rest_is_summed_anew(form, weights):
    rng = np.random.default_rng(0)
    rows = [honest(rng) for _ in range(10)]
    for x in rows[:2]:
        length = np.linalg.norm(x)
        x *= 0.5
        x[:weights] = 0.85 * length / np.sqrt(weights)
    strategy, step, decoded = play(rows, form, 2)
    assert {node: verdict.filter for node, verdict in strategy.reports[-1].filtered.items() if not verdict.share} == {
        1000: "overreach",
        1001: "overreach",
    }
    mean = decoded.mean(axis=0)
    assert (
        step @ mean == pytest.approx(mean @ mean, rel=0.25) and (abs(step) <= 1.01 * abs(decoded).max(axis=0))[:weights].all()
    )


def test_the_sum_is_made_once_unless_an_update_is_dropped(monkeypatch):
    rng, calls, write = np.random.default_rng(0), [], PackedArrays.clipped
    monkeypatch.setattr(PackedArrays, "clipped", lambda *arguments: calls.append(1) or write(*arguments))
    assert not play([honest(rng) for _ in range(5)])[0].reports[-1].trimmed and len(calls) == 1


@pytest.mark.parametrize("trusted", [False, True])
def test_an_array_that_one_site_trains_needs_trust_or_gets_a_warning(trusted, caplog):
    rng = np.random.default_rng(0)
    rows = [honest(rng) for _ in range(5)]
    rows[0][PLACES["mask"]] = 5.0
    _, step, _ = play(rows, "identity", rounds=3, roster={1000: {"trusted": trusted, "name": "Oslo"}})
    np.testing.assert_allclose(step[PLACES["mask"]], float(trusted), rtol=1e-6)
    warnings = [record.getMessage() for record in caplog.records if "'mask'" in record.getMessage() and record.levelno > 20]
    assert len(warnings) == (not trusted) and all("Oslo" in warning for warning in warnings)


@pytest.mark.parametrize("form", FORMS)
def test_a_row_that_one_node_touches_trains(form):
    rng = np.random.default_rng(0)
    rows = [honest(rng) for _ in range(5)]
    for node, x in enumerate(rows):
        x[PLACES["mask"]].reshape(40, 40)[[node, 39]] = 1.0
    table = play(rows, form)[1][PLACES["mask"]].reshape(40, 40)
    np.testing.assert_allclose(table[:5].mean(axis=1), 0.2, atol=0.05)
    assert not table[5:39].any()


def test_large_values_that_most_nodes_have_somewhere_are_honest_signal():
    rows = 0.15 + 0.02 * np.random.default_rng(0).standard_normal((5, LAYOUT.dim))
    for node, x in enumerate(rows):
        x[node::5] = 1.0
    assert play(rows, "identity")[1][PLACES["conv"]].mean() > 0.9 * rows.mean()


@pytest.mark.slow
@pytest.mark.parametrize("heavy_tails", [False, True])
def test_a_large_array_is_decoded_about_once_from_a_wide_margin_on_any_number_of_threads(heavy_tails, monkeypatch):
    rng, shapes, written = np.random.default_rng(0), ((600, 1000), (300, 1000)), []
    q, write = Arraywise().for_shapes(shapes), ClippedSum.write
    rows = rng.standard_normal((10, 900_000)) * rng.lognormal(0, 1.0 * heavy_tails, (10, 900_000))
    packed = PackedArrays(q, [q.with_exact([0, 1]).compress(torch.tensor(x).float()) for x in rows], shapes)
    monkeypatch.setattr(ClippedSum, "write", lambda self, out, *rest: written.append(out.size) or write(self, out, *rest))
    outs = torch.zeros(2, 900_000)
    for threads, out in enumerate(outs, 1):
        monkeypatch.setattr(torch, "get_num_threads", lambda threads=threads: threads)
        shares, _ = write_clipped(packed, out, np.ones((10, 2)), np.ones(10), np.zeros(10, bool), Clipping(2, 2.0))
    assert sum(written) < 1.2 * outs.numel() and torch.equal(*outs)
    assert shares.min() > (0.96 if heavy_tails else 0.9)  # of heavy tails, only a wider margin leaves so much


def test_an_attacker_cannot_widen_the_range_of_iid_nodes_through_the_sampled_blocks(monkeypatch):
    q, d = Arraywise().for_shapes([(600, 1000)]).with_exact([0]), 600_000
    rows = np.random.default_rng(0).standard_t(8, (5, d))
    sampled = np.arange(d) % (16 * 4096) < 4096
    rows[0] = np.where(sampled, 1e-9, 1.5)  # where it is looked at, it narrows the range so that honest nodes lose much
    packed, outs = PackedArrays(q, [q.compress(torch.tensor(x).float()) for x in rows], q.shapes), torch.zeros(2, d)
    for out in outs:
        write_clipped(packed, out, np.ones((5, 1)), np.ones(5), np.zeros(5, bool), Clipping(1, 1.0))
        monkeypatch.setattr(Windows, "sample", lambda self, array, draw: iter(()))
    assert torch.equal(*outs)


@pytest.mark.slow
@pytest.mark.parametrize("bits", [1, 2, 3, 4])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
def test_every_kernel_gives_the_clipped_sum_of_the_decoded_vectors(bits, dtype):
    rng, shapes = np.random.default_rng(bits), ((70, 4001), (5,), (30, 50))
    q, d = Arraywise(bits).for_shapes(shapes).for_round(3), 70 * 4001 + 1505
    payloads = [(q.with_exact([2]) if i else q).compress(torch.from_numpy(rng.standard_t(5, d)).to(dtype)) for i in range(7)]
    factors, weights, spared = rng.uniform(0.5, 1, (7, 3)), rng.uniform(0, 1, 7), np.arange(7) == 2
    rows = np.array([q.decode(payload).double() for payload in payloads]) * np.repeat(factors, [70 * 4001, 5, 1500], axis=1)
    low, high = np.sort(rows, axis=0)[[2, -3]]
    quantised = np.array([q.array_norms(payload)[0] for payload in payloads]) * factors[:, 0]  # most send the others exactly
    floor = FLOOR * np.median(quantised) / np.sqrt(70 * 4001) * (np.arange(d) < 70 * 4001)
    size = np.maximum(high, -low)
    low, high = np.where(size < floor, [-floor, floor], [low, high])
    room = np.where(spared[:, None], np.inf, 0.5 * np.maximum(abs(low), abs(high)))
    results = []
    for target in kernels.available():
        with kernels.using(target):
            out = torch.zeros(d, dtype=torch.promote_types(dtype, torch.float32))
            shares = write_clipped(PackedArrays(q, payloads, shapes), out, factors, weights, spared, Clipping(2, 1.5, 1.0))
        results.append((out.numpy().tobytes(), shares.tobytes()))
    assert len(set(results)) == 1
    cut = rows - np.clip(rows, np.minimum(low - room, 0), np.maximum(high + room, 0))
    expected = np.linalg.norm(cut[:, : 70 * 4001], axis=1) / np.linalg.norm(rows[:, : 70 * 4001], axis=1)
    np.testing.assert_allclose(shares[1, :, 0], expected, atol=0.02)
    wrong = ~np.isclose(
        out,
        weights @ np.clip(rows, np.minimum(low - room, 0), np.maximum(high + room, 0)),
        atol=0.2 if dtype == torch.bfloat16 else 1e-4,
    )
    wrong &= abs(size - floor) > torch.finfo(dtype).eps * floor  # the decoded rows are rounded, and may lie across the floor
    assert wrong.mean() < 1e-4  # a decoded value can be exactly zero, which counts as untouched


@pytest.mark.parametrize("m", [*range(1, 36), 64, 65, 200, 257, 1100])
def test_the_range_is_that_of_a_full_sort_for_any_number_of_vectors(m):
    values = np.random.default_rng(m).standard_normal((m, 333))
    for trim in {0, m // 5, (m - 1) // 2}:
        out, (low, high) = np.empty(333), np.sort(values, axis=0)[[trim, m - 1 - trim]]
        ClippedSum(np.ones(m), np.zeros(m, bool), trim, 1.0).write(out, values, np.zeros(333, bool))
        np.testing.assert_allclose(out, np.clip(values, np.minimum(low, 0), np.maximum(high, 0)).sum(axis=0), atol=1e-12)


def test_clipping_coordinates_makes_no_reply_dense():
    q, d = Arraywise().for_shapes([(1000, 2000)]), 2_000_000
    packed, out = PackedArrays(q, [q.compress(torch.randn(d))] * 8, q.shapes), torch.zeros(d)
    tracemalloc.start()
    try:
        write_clipped(packed, out, np.ones((8, 1)), np.ones(8), np.zeros(8, bool), Clipping(2, 2.0, 1.0))
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    beside_the_sum = peak - out.nbytes
    assert out.any() and beside_the_sum < 4 * d * (2 if kernels.in_use() == kernels.NUMPY else 0.5)


@pytest.mark.parametrize(
    ("options", "field"),
    [
        ({"filters": "array-clipping+spectral"}, "filters"),
        ({"filters": "array-clipping+array-clipping"}, "filters"),
        ({"filters": "array-clipping", "rule": "median"}, "rule"),
    ],
)
def test_clipping_must_end_a_chain_and_needs_the_mean(options, field):
    with pytest.raises(ConfigurationError, match=f"^{field} must be"):
        RobustCompressed(compressor=Arraywise(), **options)


def test_clipping_by_array_alone_equals_the_dense_computation():
    rng = np.random.default_rng(0)
    rows = [honest(rng) for _ in range(5)]
    rows[0][PLACES["head"]] *= 10
    for form in ("arraywise", "identity"):
        _, step, decoded = play(rows, form, filters="array-clipping")
        head = decoded[:, PLACES["head"]]
        norms = np.linalg.norm(head, axis=1)
        np.testing.assert_allclose(step[PLACES["head"]], np.minimum(1, 1.1 * np.sort(norms)[-2] / norms) @ head / 5, atol=1e-4)


def test_a_constant_array_stays_although_a_long_honest_update_has_used_up_the_trim():
    rng = np.random.default_rng(0)
    rows = [honest(rng) for _ in range(5)]
    rows[0][PLACES["mask"]] = 1e-6
    rows[4] *= 200
    strategy, step, _ = play(rows)
    assert list(strategy.reports[-1].trimmed) == [1004] and not step[PLACES["mask"]].any()


@pytest.mark.parametrize("seed", range(effort(10, 200)))
def test_a_small_model_has_the_wide_bound_for_each_array(seed):
    rng, model = np.random.default_rng(seed), {"w": torch.zeros(200), "bias": torch.zeros(3), "mask": torch.zeros(4)}
    rows = rng.standard_normal((5, 207)) * np.repeat([100, 0.01, 0], [200, 3, 4])
    rows[0, 200:] = rng.standard_normal(7) * rng.choice([1e-6, 1, 100])
    strategy = RobustCompressed(compressor=Arraywise(), **SAMPLING)
    requests = zip(ask(strategy, 5, model), torch.tensor(rows).float(), strict=True)
    step = moved(strategy, [answer(message, x, Arraywise(), model=model) for message, x in requests], model).numpy()
    assert np.linalg.norm(step[200:203]) <= ArrayClipping.small_model_margin * np.linalg.norm(rows[1:, 200:203], axis=1).max()
    assert not step[203:].any()


def test_rare_rows_count_although_the_sample_sees_only_small_ones():
    rng, q = np.random.default_rng(0), Identity()
    rows = 1e-6 * rng.standard_normal((5, 600_000))
    for node, x in enumerate(rows):
        x[node:4096:5] = 1e-3 * rng.lognormal(0, 2, x[node:4096:5].size)
        x[300_000 + 40_000 * node :][:40_000] = rng.standard_normal(40_000)
    packed, out = PackedArrays(q, [q.compress(torch.tensor(x).float()) for x in rows], ((600_000,),)), torch.zeros(600_000)
    write_clipped(packed, out, np.ones((5, 1)), np.ones(5), np.zeros(5, bool), Clipping(1, 2.0))
    assert out.norm() > 0.95 * np.linalg.norm(rows.sum(axis=0))
