"""`Settings`: one table of the app's run config, read by clients and server.

```toml
[tool.flwr.app.config.robustcomp]
compressor = "arraywise"             # or { name = "top-k", ratio = 0.01 }
strategy.trim = 0.2                  # or strategy = { name = "norm-threshold", trim = 2 }
```

The server builds its strategy from it, ``Settings.from_run_config(context.run_config).make_strategy(fraction_train=0.5)``, and
the client lists a mod that reads the same table, ``ClientApp(mods=[configured_mod])``: they cannot disagree.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any, Self

from pydantic import field_validator, model_validator

from flwr_robustcomp.clients.mods.configured import TABLE, ClientSettings, configured_mod
from flwr_robustcomp.component import Component, build, parameters_of
from flwr_robustcomp.compressors.packing import reported_norm
from flwr_robustcomp.construction import replaced
from flwr_robustcomp.defence.default import WITNESS
from flwr_robustcomp.defence.stages import names_in
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.filters import FILTERS
from flwr_robustcomp.roster import is_inline
from flwr_robustcomp.strategies import Arrivals, CompressedStrategy, Decompressed, Policy, RobustCompressed, TrustedRoot
from flwr_robustcomp.strategies.flower.builtin import SHARE
from flwr_robustcomp.strategies.names import spelled_out
from flwr_robustcomp.strategies.registry import STEPS, STRATEGIES, build_strategy, find_strategy
from flwr_robustcomp.wire.downlink import DOWNLINKS, Downlink
from flwr_robustcomp.wire.flower import LOG

__all__ = ["STEPS", "STRATEGIES", "TABLE", "Settings", "build_strategy", "configured_mod", "reported_norm"]

_OPTIONAL = ("patience", "quarantine_after", "stop_after")
"""The policy's settings for which a 0 in the run config is read as None ("never"), since TOML has no null."""

_UNTRIMMED = ("byzfl", "norm-threshold")
"""The strategies whose classes expect no attacker by default."""


class Settings(ClientSettings):
    """The ``robustcomp`` table of the run config, from which the server builds its strategy and the clients their mod.

    Attributes
    ----------
    bits : int, float or "auto", optional
        Bits per weight in both directions: 1, 2, 3 or 4; two by default. With "auto", the server chooses them for each array,
        and a fraction down to 1/32 is the fewest that it may choose (docs/guide/bits.md#below-one-bit).
    compressor : Component
        The uplink compressor; "sign" by default with ``majority-vote``.
    strategy : Component
        The server's strategy. A rule that is not told how many nodes may attack expects a fifth of them.
    error_feedback : bool, optional
        Whether clients keep a residual. By default they do for biased contractions, except with ``arraywise``, and with
        ``drive`` when a round samples at most a quarter of the nodes.
    granularity : {"model", "array"}
        Compress the whole "model" as one payload, or each "array" separately.
    reply : {"weights", "update"}
        Whether training returns "weights" or an "update".
    key : str, optional
        The key of the model's ArrayRecord, if it is ambiguous.
    partial : bool
        Whether replies may leave out arrays.
    uncompressed : str
        Comma-separated shell patterns of the buffers that travel uncompressed.
    downlink : Component
        How the model is sent to the nodes; "dense" by default unless the compressor is ``arraywise``.
    step : Component, optional
        The server optimiser of ``robust-compressed``; a plain step by default.
    policy : dict
        Quorum, quarantine, the best model and early stopping (`Policy`).
    arrivals : dict
        Deadlines and stragglers (`Arrivals`).

    Notes
    -----
    A strategy without a ``trim`` parameter still accepts ``trim = 0``, because ``--run-config`` can override but not remove it.

    Keys may be written with dashes, as Flower's are, or with underscores. An app without the table gets the defaults on both
    sides. The defaults send two bits per coordinate in each direction, come close to the accuracy of dense `FedAvg`, and
    tolerate up to a fifth of the nodes being Byzantine (docs/guide/results.md).

    Examples
    --------
    >>> from flwr_robustcomp import Settings
    >>> settings = Settings.from_run_config({"robustcomp.strategy.trim": 0.1})
    >>> settings.make_compressor(), settings.make_strategy().trim
    (Arraywise(bits=2, seed=0), 0.1)
    """

    @field_validator("strategy")
    @classmethod
    def _by_its_own_name(cls, strategy: Component) -> Component:
        return spelled_out(strategy)

    @model_validator(mode="after")
    def _buildable(self) -> Self:
        # A client may build `Settings` too, and only the server has the roster's file.
        roster = self.strategy.params.get("roster")
        unread = {"roster": ""} if isinstance(roster, str) and not is_inline(roster) else {}
        shared = self.model_copy(update={"strategy": Component(name=self.strategy.name, **{**self.strategy.params, **unread})})
        shared.make_strategy(**({"root": _ANY_ROOT} if self._asks_for_root() else {}))
        self.make_mod()
        return self

    def _asks_for_root(self) -> bool:
        """Whether a filter or a stage needs trusted data on the server (`TrustedRoot`), which no run config can supply."""
        names = names_in(self.strategy.params.get("filters") or "")
        stages = self.strategy.params.get("stages")
        if isinstance(stages, Mapping):
            names += [key.replace("_", "-") for key, change in stages.items() if change is not False]
        return WITNESS in names or any(FILTERS[name].trusts_root for name in names if name in FILTERS)

    def make_strategy(self, **options: Any) -> CompressedStrategy | Decompressed:
        """Build the server's strategy.

        ``options`` go to its constructor: Flower's own (``fraction_train``, ``min_available_nodes``, ...), the callback
        ``on_round``, ``root`` (trusted data on the server), ``roster`` (the declared nodes, as a mapping or a path), and
        ``stages`` (changes to other stages than the table changes). So do ``trim`` and ``strict``, unless the table has them.
        """
        if self.reply == "update" and callable(options.get("root")):
            LOG.warning(
                'The nodes reply with updates, but root is read as a model: pass TrustedRoot(root, reply="update" or "weights")'
            )
        with self._isolated(self.strategy):
            return self._build_strategy(options)

    def _check_not_set_by_table(self, arguments: Collection[str], factory: Callable[..., Any]) -> None:
        """Refuse an argument of the strategy that only the table may set, and name its key in the run config."""
        parts = ["arrivals", "downlink", "policy"]
        if isinstance(factory, type) and issubclass(factory, CompressedStrategy):  # a user's FedAvg may have its own
            parts.append("compressor")
        parameters = ["filters", "step_size", "radius", "length_screen", "sketch", "memory", "seed", "rule"]
        parameters += [name for name in ("roster", "strict", "trim", "weighting") if name in self.strategy.params]
        keys = {name: f"{TABLE}.{name}" for name in parts} | {name: f"{TABLE}.strategy.{name}" for name in parameters}
        if twice := sorted(keys.keys() & arguments):
            raise ConfigurationError(f"{twice[0]} is set by the table, as {keys[twice[0]]}: give it only in the run config")

    def _build_strategy(self, options: dict[str, Any]) -> CompressedStrategy | Decompressed:
        factory = find_strategy(f"{TABLE}.strategy", self.strategy.name)
        self._check_not_set_by_table(options, factory)
        if self.step is not None:
            fits = isinstance(factory, type) and issubclass(factory, RobustCompressed)
            require(fits, f"{TABLE}.step", self.step.name, f"left out with the strategy {self.strategy.name!r}")
            if options.get("step") is not None:
                LOG.warning("%s.step takes the place of the argument step=%s", TABLE, options["step"])
            options["step"] = build(f"{TABLE}.step", STEPS, self.step)
        strategy = self._without_idle_trim()
        if strategy.name in _UNTRIMMED and "trim" not in options:
            strategy = Component(name=strategy.name, **{"trim": SHARE} | strategy.params)
        if "stages" in options and "stages" in strategy.params:
            strategy = _with_more_stages(strategy, options.pop("stages") or {})
        return build_strategy(
            f"{TABLE}.strategy",
            strategy,
            packing=self.make_packing(),
            policy=self.make_policy(),
            downlink=self.make_downlink(),
            arrivals=self.make_arrivals(),
            **options,
        )

    def _without_idle_trim(self) -> Component:
        """Return the strategy's name and parameters, dropping ``trim = 0`` if that strategy has no ``trim`` parameter."""
        name, params = self.strategy.name, dict(self.strategy.params)
        if repr(params.get("trim")) in ("0", "0.0"):
            known = parameters_of(find_strategy(f"{TABLE}.strategy", name))
            if all(parameter.name != "trim" for parameter in known):
                del params["trim"]
        return Component(name=name, **params)

    def make_downlink(self) -> Downlink | None:
        """Build the `Downlink` that compresses the model for the nodes; None if the model is sent dense."""
        with self._isolated(self.downlink):
            downlink = build(f"{TABLE}.downlink", DOWNLINKS, self.downlink)
        if downlink is None or self.whole_bits is None or "bits" in self.downlink.params:
            return downlink
        return replaced(downlink, bits=self.whole_bits)

    def make_policy(self) -> Policy:
        """Build the `Policy`: the quorum, and the quarantine of nodes whose replies are rejected."""
        given = {name: None if value == 0 and name in _OPTIONAL else value for name, value in self.policy.items()}
        return build(f"{TABLE}.policy", {"policy": Policy}, Component(name="policy", **given))

    def make_arrivals(self) -> Arrivals:
        """Build the `Arrivals`: a round's deadline, and the number of replies that it waits for."""
        endless = ("deadline", "straggler_factor")
        given = {name: None if value == 0 and name in endless else value for name, value in self.arrivals.items()}
        return build(f"{TABLE}.arrivals", {"arrivals": Arrivals}, Component(name="arrivals", **given))


_ANY_ROOT = TrustedRoot(lambda server_round, arrays: arrays, lambda server_round, arrays: 0.0)
"""A dummy for the server's own trusted training data (`TrustedRoot`), so that settings can be validated without it."""


def _with_more_stages(strategy: Component, changes: Any) -> Component:
    """Add changes to stages from a keyword to those of the run config."""
    require(isinstance(changes, Mapping), "stages", changes, "a mapping by stage name")
    configured = strategy.params["stages"]
    for name in changes:
        is_new = str(name).replace("-", "_") not in {key.replace("-", "_") for key in configured}
        require(is_new, f"stages.{name}", changes[name], f"left out, because {TABLE}.strategy.stages changes that stage")
    return Component(name=strategy.name, **strategy.params | {"stages": {**configured, **changes}})
