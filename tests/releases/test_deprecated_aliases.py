"""Code in the style of an earlier release runs, and is told what replaces it."""

import importlib
import json
import re
import sys
from dataclasses import dataclass, replace

import numpy as np
import pytest
import torch

from flwr_robustcomp import (
    Aggregator,
    ByShape,
    CompressionMod,
    Decompressed,
    L1Sign,
    LowRank,
    Packing,
    RobustCompressed,
    Sign,
    wire,
)
from flwr_robustcomp._compat.deprecation import FORMER_MODULES
from flwr_robustcomp.component import Component
from flwr_robustcomp.settings import build_strategy
from flwr_robustcomp.simulations import Scenario, run_scenario
from flwr_robustcomp.simulations.scenario.suite import Suite
from flwr_robustcomp.strategies import CompressedStrategy, RoundReport, Stage
from flwr_robustcomp.theory import Coverage
from tests.releases import stored
from tests.support.federation import Federation, descend, values


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_the_extensions_in_a_releases_manual_give_its_curves(release, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    for module in tmp_path.glob("*.py"):  # modules and scenarios are cached by name
        module.rename(module.with_stem(f"{module.stem}_{release.name}".replace(".", "_")))
    assert release.extensions
    for case in release.extensions:
        text = re.sub(r"(?<=\w):(?=\w)", f"_{release.name}:".replace(".", "_"), json.dumps(case["fields"]))
        assert stored.curve(run_scenario(Scenario.parse(json.loads(text)))) == pytest.approx(case["curve"], rel=1e-5)


def test_former_module_paths_warn_at_the_importer(monkeypatch):
    for old, new in FORMER_MODULES.items():
        monkeypatch.delitem(sys.modules, f"flwr_robustcomp.{old}", raising=False)
        with pytest.deprecated_call() as warnings:
            module = importlib.import_module(f"flwr_robustcomp.{old}")
        assert module is importlib.import_module(f"flwr_robustcomp.{new}")
        assert warnings[0].filename == __file__


def test_underscored_methods_reach_super_and_get_bytes():
    with pytest.deprecated_call():

        @dataclass(frozen=True)
        class Doubled(L1Sign):
            def _decode(self, payload):
                assert isinstance(payload.body, bytes)
                return 2 * super()._decode(payload)

    q = Doubled()
    payload = wire.read_packed(wire.pack(q.compress(torch.ones(2)), q), q, (2,), torch.float32)
    assert q.decompress(payload).tolist() == [2.0, 2.0]


def test_low_rank_with_vectors_works_in_a_packing_and_alone():
    with pytest.deprecated_call():
        q = LowRank(2, vectors=L1Sign())
    assert Packing(q, "array").choice == ByShape(LowRank(2), L1Sign())
    payload = wire.read_packed(wire.pack(q.compress(torch.tensor([1.0, -3.0])), q), q, (2,), torch.float32)
    assert q.decompress(payload).tolist() == [2.0, -2.0]


def test_an_attribute_alias_reads_and_writes_its_successor():
    mod = CompressionMod(L1Sign())
    with pytest.deprecated_call() as warnings:
        mod.compressor = Sign()
        assert (mod.compressor, mod.granularity, mod.packing.compressor) == (Sign(), "model", Sign())
    assert [warning.filename for warning in warnings] == [__file__] * 3


def test_a_subclass_keeps_its_own_attribute_under_an_aliased_name():
    strategy = type("Mine", (RobustCompressed,), {"__module__": __name__})(compressor=L1Sign())
    strategy.step_state = "mine"
    assert (strategy.step_state, strategy.carried) == ("mine", {})


def test_skip_leaves_the_model_and_reports_why():
    class Idle(CompressedStrategy):
        def aggregate_train(self, server_round, replies):
            return self.skip(RoundReport(server_round), self.receiver.screen(replies), "idle")

    idle = Idle(compressor=L1Sign(), fraction_evaluate=0.0)
    with pytest.deprecated_call():
        model, _ = stored.federate('compressor = "l1-sign"', rounds=1, wrap=lambda _: idle)
    assert model == stored.fingerprint(*stored.initial_model().to_numpy_ndarrays())
    assert idle.reports[0].skipped == "idle"


def test_former_signatures():
    with pytest.deprecated_call():
        strategy = build_strategy("strategy", Component(name="fed-avg"), compressor=L1Sign(), granularity="array")
    assert isinstance(strategy, Decompressed) and strategy.packing == Packing(L1Sign(), "array")
    with pytest.deprecated_call():
        assert Coverage(1, {"sharp": 0.5}, 0.6, True, obstacles=()) == Coverage(1, {"sharp": 0.5}, 0.5, 0.6, True, ())


@pytest.mark.parametrize("twelve", [12.0, "12"])
def test_whole_numbers_in_other_types(twelve):
    with pytest.deprecated_call():
        assert Scenario.parse({"nodes": twelve}).key == Scenario(nodes=12).key
    with pytest.deprecated_call():
        assert Suite.model_validate({"title": "t", "base": {}, "strategies": ["fed-avg"], "seeds": [twelve]}).seeds == [12]


def test_a_stage_reads_and_replaces_the_former_fields_of_the_survivors():
    class KeepFirst(Stage):
        name = "keep-first"

        def __call__(self, survivors, state):
            assert (survivors.verdict, survivors.learnt, survivors.runs, survivors.silenced) == (None, None, None, {})
            assert survivors.length_shares.tolist() == [1, 1, 1]
            first = np.eye(3)[[survivors.vectors.norms.argmin()]]
            return replace(survivors, rows=first, shortest=0.9, silenced={"w": [0]}), state

    class Look(Stage):
        name = "look"

        def __call__(self, survivors, state):
            assert (survivors.shortest, survivors.silenced) == (0.9, {"w": [0]})
            return replace(survivors, weakened="a little"), state

    aggregate = Aggregator(0, filters=[KeepFirst(), Look()])
    with pytest.deprecated_call():
        assert aggregate(np.array([[2.0], [1.0], [3.0]])).tolist() == [1]
    assert aggregate._warning == "a little"


def test_a_stage_reads_the_roots_scores_from_the_former_verdict():
    class Look(Stage):
        name = "look"

        def __call__(self, survivors, state):
            seen.append(survivors.verdict)
            return survivors, state

    seen = []
    with pytest.deprecated_call():
        Federation().run(rounds=1, root=lambda round_, arrays: descend(values(arrays), 9, round_), stages={"look": Look()})
    assert (len(seen[0].scores), len(seen[0].cosines), seen[0].favoured, seen[0].failure) == (5, 5, [], None)
