"""`configured_mod`: the compression mod, set up from the run config."""

from __future__ import annotations

import copy
import difflib
import functools
import json
import re
from collections.abc import Collection, Mapping
from contextlib import AbstractContextManager
from typing import Any, Literal, Self

from flwr.app import Context, Message
from flwr.clientapp.typing import ClientAppCallable
from pydantic import BaseModel, ConfigDict, Field, ValidationError, ValidationInfo, field_validator, model_validator

from flwr_robustcomp.clients.mods.compression import CompressionMod
from flwr_robustcomp.clients.update import Reply
from flwr_robustcomp.component import Component, one_line, unflatten
from flwr_robustcomp.compressors import Choice, Compressor
from flwr_robustcomp.compressors.arraywise import Arraywise, check_bits
from flwr_robustcomp.compressors.packing import (
    Granularity,
    Packing,
    build_compressor,
    component_name,
    reported_norm,
    with_own_compressor,
)
from flwr_robustcomp.compressors.packing.layout import DEFAULT_UNCOMPRESSED
from flwr_robustcomp.construction import constructing
from flwr_robustcomp.errors import ConfigurationError, UnknownKeyError, did_you_mean, require

TABLE = "robustcomp"
"""The name of this package's table in the run config."""

_SPELLINGS = "robust[-_]?comp"
"""A regular expression that matches likely misspellings of the table's name."""


class ClientSettings(BaseModel):
    """The run config's ``robustcomp`` table for a client. `Settings` documents the fields and validates the server's part."""

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True)

    bits: int | float | Literal["auto"] | None = None
    compressor: Component = Component(name="arraywise")
    strategy: Component = Component(name="robust-compressed")
    error_feedback: bool | None = None
    granularity: Granularity = "model"
    reply: Reply = "weights"
    key: str | None = None
    partial: bool = False
    uncompressed: str = ",".join(DEFAULT_UNCOMPRESSED)
    downlink: Component = Component(name="auto")
    step: Component | None = None
    policy: dict[str, Any] = Field(default_factory=dict)
    arrivals: dict[str, Any] = Field(default_factory=dict)

    @model_validator(mode="before")
    @classmethod
    def _compressor_of_the_strategy(cls, fields: Any) -> Any:
        return _with_default_downlink(with_own_compressor(fields))

    @field_validator("bits", mode="before")
    @classmethod
    def _known_bits(cls, value: Any) -> Any:
        if value is not None:
            check_bits(f"{TABLE}.bits", value)
        return value

    @field_validator("compressor", "strategy", "downlink", mode="before")
    @classmethod
    def _with_default_name(cls, value: Any, info: ValidationInfo) -> Any:
        if not isinstance(value, Mapping):
            return value
        default = cls.model_fields[str(info.field_name)].default
        return {"name": default.name, **value}

    @classmethod
    def from_run_config(cls, config: Mapping[str, str | int | float | bool]) -> Self:
        """Read the table from Flower's run config, whose nested keys are joined by dots; other tables are ignored.

        Raises
        ------
        ConfigurationError
            In one line: every bad key, its value and what is allowed.
        """
        _check_table_name({key.split(".")[0] for key in config})
        entries = {key: copy.deepcopy(value) for key, value in config.items() if key.split(".")[0] == TABLE}
        data = unflatten(entries).get(TABLE, {})
        if not isinstance(data, dict):
            raise ConfigurationError(f"{TABLE} must be a table of the run config, got {data!r}")
        unknown = data.keys() - cls.model_fields
        if unknown:
            raise _unknown_setting(min(unknown), cls.model_fields)
        try:
            return cls.model_validate(data)
        except ValidationError as error:
            raise ConfigurationError(one_line(error, prefix=f"{TABLE}.")) from None  # pydantic says the same in more lines

    @property
    def whole_bits(self) -> int | None:
        """The bits that ``bits`` gives the downlink; None if it is unset, or the downlink folds with the uplink."""
        return None if self.bits is None or self.bits == "auto" or self.bits < 1 else int(self.bits)

    @property
    def chosen_feedback(self) -> bool | None:
        """Whether clients keep a residual; None leaves it to the compressor and the server."""
        if self.error_feedback is None and self.compressor.params.get("unbiased_scale") is False:
            return True  # as by default, but the user has chosen the scale, so the server does not
        return self.error_feedback

    @property
    def chosen_compressor(self) -> Component:
        """The uplink compressor, with the parameters that ``bits`` stands for."""
        compressor = self.compressor
        if self.bits is not None:
            allowed = f"left out with the compressor {compressor.name!r}"
            require(compressor.name == Arraywise.name, f"{TABLE}.bits", self.bits, allowed)
            require("bits" not in compressor.params, f"{TABLE}.bits", self.bits, f"left out beside {TABLE}.compressor.bits")
            params: dict[str, Any] = {"bits": self.bits}
            if self.bits != "auto" and self.bits < 1:
                params["adaptive"] = not self.error_feedback  # which sends later what it leaves out, and so adds no noise
            compressor = Component(name=compressor.name, **params | compressor.params)
        return compressor

    def make_packing(self) -> Packing:
        """Build the compression settings that clients and server share: compressor, granularity and uncompressed buffers."""
        patterns = tuple(pattern.strip() for pattern in self.uncompressed.split(",") if pattern.strip())
        compressor = self.chosen_compressor
        with self._isolated(compressor):
            return Packing(build_compressor(f"{TABLE}.compressor", compressor), self.granularity, patterns)

    @staticmethod
    def _isolated(component: Component) -> AbstractContextManager[None]:
        """Protect the global generators if a component may hold an import path, whose module or constructor could seed them."""
        return constructing(*re.findall(r"\w+:\w+", str(component.model_dump())))

    def make_compressor(self) -> Compressor | Choice:
        """Build the uplink compressor."""
        return self.make_packing().compressor

    def make_mod(self) -> CompressionMod:
        """Build the client's mod."""
        return CompressionMod(
            self.make_packing(),
            error_feedback=self.chosen_feedback,
            reply=self.reply,
            report_norm=reported_norm(self.strategy),
            key=self.key,
            partial=self.partial,
        )


def _check_table_name(tables: Collection[str]) -> None:
    """Refuse a run config in which the name of this package's table is misspelt."""
    for table in sorted(tables):
        if table != TABLE and re.match(rf"{_SPELLINGS}($|[-_])", table, re.IGNORECASE):
            raise ConfigurationError(f"settings must be in the table {TABLE}, as {TABLE}.compressor is, got {table!r}")
    if TABLE not in tables:
        similar = difflib.get_close_matches(TABLE, tables, n=1, cutoff=0.76)
        if similar:
            raise ConfigurationError(f"{TABLE} must be the name of the table, got {similar[0]!r}")


def _unknown_setting(key: str, settings: Collection[str]) -> UnknownKeyError:
    allowed = ", ".join(f"{TABLE}.{name}" for name in sorted(settings))
    hint = did_you_mean(key, settings)
    if key in ("roster", "weighting", "trim", "filters"):
        hint = f", did you mean {TABLE}.strategy.{key}?"
    elif key == "initial_arrays":
        hint = f", did you mean {TABLE}.downlink.{key}? A path belongs in a SuperNode's --node-config"
    elif key == "state_folder":
        hint += "; it belongs in a SuperNode's --node-config"
    return UnknownKeyError(f"{TABLE}.{key} is no setting, allowed: {allowed}{hint}")


def _with_default_downlink(fields: Any) -> Any:
    """Return the raw settings, with the downlink uncompressed by default if the uplink compressor is not ``arraywise``."""
    if component_name(fields, "compressor") in (None, "arraywise"):
        return fields
    return {"downlink": "dense", **fields}


def configured_mod(message: Message, context: Context, call_next: ClientAppCallable) -> Message:
    """Compress training replies with the `CompressionMod` that the run config specifies; for ``ClientApp(mods=[...])``.

    Invalid settings raise `ConfigurationError`, which Flower reports to the server as an error of this node.
    """
    cache_key = json.dumps(dict(context.run_config), sort_keys=True, default=str)
    mod = _cached_mod(cache_key)
    return mod(message, context, call_next)


@functools.lru_cache(maxsize=4)
def _cached_mod(config: str) -> CompressionMod:
    return ClientSettings.from_run_config(json.loads(config)).make_mod()
