"""A method that a subclass may override is still called as its release called it."""

import inspect
from pathlib import Path

import numpy as np
import pytest

from flwr_robustcomp import CompressionMod, Drive, Policy, RobustCompressed
from flwr_robustcomp._compat.overrides import GROWN
from flwr_robustcomp.filters import Spectral
from tests.releases import surface
from tests.support.federation import Federation, descend, noise

HERE = Path(__file__).parent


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


def test_an_override_may_name_a_new_parameter_otherwise():
    renaming = type("Renaming", (Spectral,), {"is_quiet": lambda self, gram, trim, dimension: dimension})
    assert renaming().is_quiet(None, 1, d=7) == 7


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("release", (HERE / "releases.txt").read_text().split())
def test_every_method_that_has_gained_parameters_serves_its_former_overrides(release):
    grown = {}
    for line in (HERE / release / "surface.txt").read_text("utf-8").splitlines():
        kind, path, detail = f"{line} ".split(" ", 2)
        if kind != "call" or "." not in path.partition(":")[2] or "**" in detail:
            continue
        owner, name = surface.resolve(path.rpartition(".")[0]), path.rpartition(".")[2]
        if inspect.isfunction(inspect.getattr_static(owner, name, None)):
            before, now = detail.strip().split(", "), surface.parameters(getattr(owner, name))
            new = {word.partition("=")[0] for word in now} - {word.partition("=")[0] for word in before} - {"*", "**"}
            if new := new - {word for base in owner.__mro__ for word in GROWN.get((base, name), ())}:
                grown[path] = sorted(new)
    assert grown.keys() <= {".:Checkpointed.start", ".:RoundReport.log"}  # the package calls no override of these
