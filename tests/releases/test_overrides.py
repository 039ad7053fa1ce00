"""A method that a subclass may override is still called as its release called it."""

import itertools
from pathlib import Path

import numpy as np
import pytest

from flwr_robustcomp import CompressionMod, Drive, Policy, RobustCompressed
from flwr_robustcomp._compat.overrides import GROWN
from flwr_robustcomp.filters import Spectral
from flwr_robustcomp.strategies.defence.recorded_chain import CHAIN_OF_0_5
from flwr_robustcomp.strategies.robust_compressed import FORMER, RECIPE
from tests.releases import objects, surface
from tests.releases.conftest import V4, since
from tests.support.federation import Federation, descend, noise

HERE = Path(__file__).parent

NEVER_CALLED = (
    *(".:Checkpointed.start", ".:RoundReport.log", ".filters:Vectors.of_gram", ".simulations:Scenario.from_toml"),
    *(".:Aggregator.__call__", ".:Aggregator.preview"),
)
"""The package calls these on its own classes alone."""

ALWAYS_PASSED = {"begin": {"timeout"}}
"""Parameters that have gained a default, and that the package still passes."""


class Packing(CompressionMod):
    def pack(self, rows, residuals, spans, rngs):
        return super().pack(rows, residuals, spans, rngs)


class Quiet(Spectral):
    def is_quiet(self, gram, trim):
        return super().is_quiet(gram, trim)


class Counting(Policy):
    def left_to_trim(self, trim, rejected):
        return super().left_to_trim(trim, rejected)


class TimedDrive(Drive):
    pass


class SummingDrive(Drive):
    def accumulate(self, out, payloads, weights):
        super().accumulate(out, payloads, weights)


def test_subclasses_with_released_signatures_train_as_their_bases_do():
    def trained(mod, spectral, drive, policy):
        federation = Federation(descend, nodes=9, mod=mod(Drive()))
        strategy = RobustCompressed(compressor=drive(), filters=[spectral()], policy=policy(), fraction_evaluate=0.0)
        model = federation.run({"w": noise(0), "frozen": np.ones(5, np.float32)}, rounds=2, strategy=strategy)
        assert not federation.faults
        return model["w"]

    np.testing.assert_array_equal(
        trained(Packing, Quiet, TimedDrive, Counting), trained(CompressionMod, Spectral, Drive, Policy)
    )


def test_a_servers_own_sum_keeps_frozen_arrays():
    def trained(drive):
        model = {"w": noise(0), "frozen": np.ones(5, np.float32)}
        strategy = RobustCompressed(compressor=drive, fraction_evaluate=0.0)
        return Federation(descend, nodes=9, mod=CompressionMod(Drive())).run(model, rounds=2, strategy=strategy)

    np.testing.assert_equal(trained(SummingDrive()), trained(Drive()))


def test_an_override_may_name_a_new_parameter_otherwise():
    renaming = type("Renaming", (Spectral,), {"is_quiet": lambda self, gram, trim, dimension: dimension})
    assert renaming().is_quiet(None, 1, d=7) == 7


def released_methods(release):
    """Yield the path, class, name and released parameters of each method of each released class, inherited ones included."""
    own, bases = {}, {}
    for line in (HERE / release / "surface.txt").read_text("utf-8").splitlines():
        kind, path, detail = f"{line} ".split(" ", 2)
        words = detail.strip().split(", ") if detail.strip() else []
        if kind == "bases":
            bases[path] = words
        elif kind == "call" and "." in path.partition(":")[2]:
            own.setdefault(path.rpartition(".")[0], {})[path.rpartition(".")[2]] = words
    for path in own.keys() | bases.keys():
        methods = {name: words for base in reversed([path, *bases.get(path, ())]) for name, words in own.get(base, {}).items()}
        yield from ((path, surface.resolve(path), name, words) for name, words in methods.items())


def unfit_calls(released, current):
    """Yield the parameters with which a call that fits the current signature can fail on an override with the released one."""
    before, now = (dict(word.partition("=")[::2] for word in words) for words in (released, current))
    places_before, places_now = ([*itertools.takewhile(lambda name: name[0] != "*", names)] for names in (before, now))
    for name, default in now.items():
        if name[0] == "*":
            continue
        by_name = name in before or "**" in before
        by_place = name not in places_now or places_now.index(name) < len(places_before) or "*args" in before
        if not (by_name and by_place) or (default and before.get(name) == ""):
            yield name


@pytest.mark.parametrize(
    ("released", "current"),
    [("a", "a, b=1"), ("a", "a, *, b=1"), ("a, *, b=1", "a, b=1"), ("a, b", "a, b=1"), ("a, **", "a, b=1, **"), ("a", "b")],
)
def test_each_kind_of_unfit_call_is_noticed(released, current):
    assert list(unfit_calls(released.split(", "), current.split(", "))) == ["b"]


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("release", (HERE / "releases.txt").read_text().split())
def test_every_method_of_every_released_class_serves_its_former_overrides(release):
    unfit = {}
    for path, owner, name, before in released_methods(release):
        served = {word for base in owner.__mro__ for word in GROWN.get((base, name), ())} | ALWAYS_PASSED.get(name, set())
        if names := set(unfit_calls(before, surface.parameters(getattr(owner, name)))) - served:
            unfit[f"{path}.{name}"] = sorted(names)
    assert {path: names for path, names in unfit.items() if path not in NEVER_CALLED} == {}


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_the_overrides_that_a_release_called_are_still_called(kept):
    lost, seen = set(), set()
    for name, called in kept.overrides.items():
        if set(called) - seen:
            table = objects.TABLES[name]
            if kept.name not in since(V4):  # restore the former defaults
                if not table and "Arraywise.compress" not in called:
                    table = f'compressor = "drive"\nstrategy.filters = "{RECIPE}"'
                table = table or f'strategy.filters = "{FORMER}"'
                table = table.replace('-compressed", trim = 1 }', f'-compressed", trim = 1, filters = "{RECIPE}" }}')
            else:
                table = table or f'strategy.filters = "{CHAIN_OF_0_5}"'
                table = table.replace('-compressed", trim = 1 }', f'-compressed", trim = 1, filters = "{CHAIN_OF_0_5}" }}')
            lost |= set(called) - set(objects.called_overrides(table, only=called))
            seen |= set(called)
    assert sorted(lost) == []


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("quorum", [0.5, 1.0], ids=["conclude", "skip"])
def test_overrides_that_end_a_round_are_called_and_change_nothing(quorum):
    ended = []

    class Ending(RobustCompressed):
        def conclude(self, report, screened, model, kept, weights):
            ended.append("conclude")
            return super().conclude(report, screened, model, kept, weights)

        def skip(self, report, screened, why, *, quorum=False):
            ended.append("skip")
            return super().skip(report, screened, why, quorum=quorum)

    class Namesake(RobustCompressed):
        def conclude(self):
            raise AssertionError

        skip = conclude

    ours, *theirs = (
        objects.train(cls(compressor=Drive(), policy=Policy(quorum=quorum)), CompressionMod(Drive()))
        for cls in (RobustCompressed, Ending, Namesake)
    )
    assert theirs == [ours] * 2
    assert ended == ["conclude" if quorum < 1 else "skip"] * 2
