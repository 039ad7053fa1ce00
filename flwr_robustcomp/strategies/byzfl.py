"""A strategy that applies the ByzFL library's robust aggregation rules to decompressed updates. ByzFL is optional."""

from __future__ import annotations

import functools
import importlib
import importlib.util
import math
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from types import ModuleType
from typing import Any, ClassVar, Unpack

import torch
from torch import Tensor

from flwr_robustcomp._internal.device import on_cpu
from flwr_robustcomp._internal.signatures import signature_of
from flwr_robustcomp.component import Component, build
from flwr_robustcomp.defence.budget import checked_length_screen, largest_kept_norm, overlong_norms
from flwr_robustcomp.defence.round import Outcome, Round, SkippedRound
from flwr_robustcomp.defence.server_step import check_step_size, check_vectors
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.filters.base import check_trim, trim_of
from flwr_robustcomp.filters.clipping import FACTOR
from flwr_robustcomp.randomness import secret_seed, seeded_torch
from flwr_robustcomp.strategies.base import CompressedStrategy, SharedOptions
from flwr_robustcomp.wire.flower import LOG

Rule = str | Mapping[str, Any]
"""A ByzFL rule: its class name, or a mapping of ``name`` and its parameters other than f, the Byzantine count."""

_LONGEST = 2.0**60
"""The largest update norm passed to ByzFL. Beyond it, squared distances overflow float32 and some rules fail or return NaN."""

_SUBSETS = 100_000
_EXHAUSTIVE = ("MDA", "SMEA")
"""Rules that enumerate all subsets of m - f of the m updates. `_SUBSETS` limits the number of subsets."""

_CENTRED = "CenteredClipping"
"""The only ByzFL rule that keeps state between rounds."""


@dataclass(frozen=True)
class _Part:
    """A ByzFL rule's name and parameters. The rule is rebuilt each round, as the Byzantine count f can vary."""

    component: Component
    registry: Mapping[str, Callable[..., Any]]
    field: str

    def make(self, f: int) -> Any:
        """Instantiate the ByzFL rule for f Byzantine clients."""
        factory = self.registry.get(self.component.name)
        takes_f = factory is not None and "f" in signature_of(factory).parameters
        given: dict[str, Any] = {"f": f} if takes_f else {}
        return build(self.field, self.registry, self.component, reserved=("f",), **given)


class ByzFL(CompressedStrategy):
    """Decompress the updates and aggregate them with a robust rule of the ByzFL library (Gonzalez et al. 2025).

    Parameters
    ----------
    aggregator : str or mapping
        The name of an aggregator of ByzFL, such as ``"Krum"``; or a table with its parameters, as in
        ``{"name": "GeometricMedian", "T": 10}``. By default the coordinate-wise trimmed mean.
    pre : str, mapping, or sequence of them
        Pre-aggregators, applied one after the other. Names can be joined, as in ``"ARC+NNM"``.
    trim : int or float
        ByzFL's f, for every rule that has one: a count, or a fraction in [0, 0.5) of the accepted replies, rounded up. In a
        run config it is a fifth by default.
    step_size : float
        The server learning rate.
    length_screen : float or None
        First drop updates whose norm exceeds this multiple of the median (`filters.Length`). 0 or None disables it, as a
        scenario does by default.
    seed : int, optional
        Seeds randomised rules. Secret and checkpointed by default.
    **options
        Passed to `CompressedStrategy`; ``compressor`` is required. Reports list every update given to ByzFL as ``kept``,
        because ByzFL does not say which it discards.

    Raises
    ------
    ConfigurationError
        If ByzFL is not installed, has no such rule, or refuses a parameter.

    Notes
    -----
    The updates are held as a float32 matrix of 4 m d bytes, which rules may copy (Krum twice). Rules compute in float32, even
    for float64 models; an update that would overflow is dropped first and counts against ``trim``. If a rule raises, or does
    not return d finite numbers, the round is skipped and the report says why. MDA and SMEA enumerate all subsets of m - f
    updates, and are refused above 100,000 subsets.

    *Norm bound.* With a Byzantine minority, a non-zero median norm and a rule that returns a convex combination, the
    aggregate's norm is at most ``length_screen``, by default 100, times the largest honest norm.

    CenteredClipping starts from the previous round's centre, as its authors specify; checkpoints store that centre. MoNNA
    trusts one node, chosen by its position among the node ids. Some rules differ from this package's versions:

    - ByzFL's Krum sums one more distance than the paper's m - f - 2.
    - Its geometric median takes 3 steps from zero, and ours 32 from the mean of the clipped updates.
    - Its CAF approximates the eigenvector by one step of the power method. Ours is exact, and lets no update without weight set
      a score.

    Only ByzFL's aggregators are imported, because the whole package pulls in torchvision. torch's global generator is seeded
    while a rule runs, and restored afterwards.

    Examples
    --------
    >>> from flwr_robustcomp import ByzFL, L1Sign
    >>> ByzFL(compressor=L1Sign(), aggregator="Krum", pre="NNM", trim=2).trim
    2
    """

    seed: int

    state_record: ClassVar[str] = "robustcomp.byzfl"

    def __init__(
        self,
        *,
        aggregator: Rule = "TrMean",
        pre: Rule | Sequence[Rule] = (),
        trim: int | float = 0,
        step_size: float = 1.0,
        length_screen: float | None = FACTOR,
        seed: int | None = None,
        **options: Unpack[SharedOptions],
    ) -> None:
        check_trim(trim)
        check_step_size(step_size)
        screen = checked_length_screen(length_screen)
        require(seed is None or (isinstance(seed, int) and seed >= 0), "seed", seed, "an integer from 0, or None")
        super().__init__(**options)
        self.receiver.sort_order = 2
        names = pre.split("+") if isinstance(pre, str) and pre else [pre] if isinstance(pre, Mapping) else list(pre)
        parts = [_Part(_component("pre", name), classes_of("preaggregators"), "pre") for name in names]
        self.parts = (*parts, _Part(_component("aggregator", aggregator), classes_of("aggregators"), "aggregator"))
        for part in self.parts:
            part.make(trim if isinstance(trim, int) else 0)
        self.trim = trim
        self.step_size = step_size
        self.length_screen = screen
        self.seed = secret_seed() if seed is None else seed

    def check_nodes(self, nodes: int) -> None:
        """Raise `ConfigurationError` if the configured rules cannot aggregate this number of replies."""
        super().check_nodes(nodes)
        try:
            self._apply(torch.eye(nodes, device="cpu"), trim_of(self.trim, nodes), 0, None)
        except Exception as error:
            raise ConfigurationError(f"{self._names()} of {nodes} nodes with trim {self.trim}: {error}") from error

    def check_carried(self, state: Mapping[str, Tensor], d: int | None = None, dtype: torch.dtype | None = None) -> None:
        """Validate checkpoint state: it may hold only CenteredClipping's centre, which is always float32."""
        require(not state or list(state) == ["centre"], "what ByzFL's rules carry", sorted(state), "['centre']")
        check_vectors("ByzFL's", state, d, torch.float32)

    def summary(self) -> None:
        """Log the configuration."""
        LOG.info("\t├──> ByzFL settings:")
        LOG.info("\t│\t├── Compressor: %s", self._compression)
        LOG.info("\t│\t├── Rules: %s, with f = %s", self._names(), self.trim)
        LOG.info("\t│\t└── Step size: %g | radius: %s", self.step_size, self._projection_radius)
        super().summary()

    def aggregate(self, round_: Round, state: Mapping[str, Tensor]) -> Outcome:
        """Drop the updates whose norm is far above the median, decompress the rest, and apply ByzFL's rules."""
        norms = dict(zip(round_.nodes, round_.norms(), strict=True))
        trim = round_.to_trim(self.trim)
        stopped = overlong_norms(norms, trim, self.length_screen, _LONGEST)
        left = round_.without(stopped)
        try:
            require(len(left) > 0, "updates left by the length screen", 0, "at least 1")
            mean, centre = self._apply(left.rows(), max(0, trim - len(stopped)), round_.number, state.get("centre"))
        except Exception as error:
            why = str(error).partition("\n")[0] or type(error).__name__
            raise SkippedRound(f"ByzFL's {self._names()}: {why}", norms=norms, trimmed=stopped) from error
        weights = [0.0 if node in stopped else 1.0 / len(left) for node in round_.nodes]
        state = {} if centre is None else {"centre": centre}
        return Outcome(mean.mul(self.step_size), weights, norms=norms, threshold=largest_kept_norm(norms, stopped), state=state)

    def _apply(self, rows: Tensor, f: int, server_round: int, centre: Tensor | None) -> tuple[Tensor, Tensor | None]:
        """Aggregate the updates ``rows``, shape (m, d), of which ``f`` may be Byzantine. The rules may overwrite them.

        Returns the aggregate and the new ``centre``: CenteredClipping's state between rounds, or None without that rule.
        """
        d = rows.shape[1]
        with seeded_torch(self.seed, "byzfl", round_=server_round), on_cpu():
            for part in self.parts:
                rule = part.make(f)
                if part.component.name in _EXHAUSTIVE:
                    choices = math.comb(len(rows), min(f, len(rows)))
                    require(
                        choices <= _SUBSETS, f"choices of m - f = {len(rows) - f} vectors", choices, f"at most {_SUBSETS:,}"
                    )
                if part.component.name != _CENTRED:
                    rows = rule(rows)
                    continue
                rule.m = centre  # its constructor rejects an initial centre
                centre = rows = rule(rows)
        require(isinstance(rows, Tensor) and rows.shape == (d,), "result", type(rows).__name__, f"a vector of {d} coordinates")
        require(bool(torch.isfinite(rows).all()), "result", "NaN or inf", "finite")
        return rows, centre

    def _names(self) -> str:
        return "+".join(part.component.name for part in self.parts)


def _component(field: str, rule: object) -> Component:
    named = isinstance(rule, str) or (isinstance(rule, Mapping) and isinstance(rule.get("name"), str))
    require(named, field, rule, "a name, or a table with a name")
    return Component.model_validate(rule)


@functools.cache
def classes_of(module: str) -> dict[str, Callable[..., Any]]:
    """Return the classes of the module ``byzfl.aggregators.<module>`` by name. ByzFL's documentation describes them."""
    imported = _library(f"byzfl.aggregators.{module}")
    return {
        name: member
        for name, member in vars(imported).items()
        if isinstance(member, type) and member.__module__ == imported.__name__
    }


def _library(module: str) -> ModuleType:
    """Import a ByzFL submodule without running the package's ``__init__``, unless ByzFL is already imported.

    That would load torchvision, matplotlib and seaborn, which the rules do not need. torchvision also fails to import if torch
    was built for other hardware.
    """
    spec = importlib.util.find_spec("byzfl")
    if spec is None:
        raise ConfigurationError('ByzFL must be installed for this strategy: pip install --no-deps scipy "byzfl>=0.0.11,<0.1"')
    loaded = "byzfl" in sys.modules
    if not loaded:
        sys.modules["byzfl"] = importlib.util.module_from_spec(spec)  # created, but not executed
    try:
        return importlib.import_module(module)
    except Exception as error:
        why = str(error).partition("\n")[0]
        raise ConfigurationError(f"ByzFL must be importable for this strategy, got {type(error).__name__}: {why}") from error
    finally:
        if not loaded:
            del sys.modules["byzfl"]
