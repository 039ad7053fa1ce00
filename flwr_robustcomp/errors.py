"""Exceptions for a bad configuration, a malformed message and a run that cannot go on, and helpers that word their messages."""

from __future__ import annotations

import difflib
import sysconfig
import traceback
import unicodedata
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Any

__all__ = [
    "ConfigurationError",
    "MissingParameterError",
    "NodeError",
    "QuorumError",
    "UnknownKeyError",
    "WireError",
    "WorkerError",
    "did_you_mean",
    "in_words",
    "printable",
    "require",
    "require_one_of",
    "user_place",
    "where",
    "with_place",
]


class ConfigurationError(ValueError):
    """An invalid setting, raised at construction. The message names the field, the value and the allowed values.

    Examples
    --------
    >>> from flwr_robustcomp import ConfigurationError, TopK
    >>> try:
    ...     TopK(ratio=2.0)
    ... except ConfigurationError as error:
    ...     print(error)
    ratio must be in (0, 1], got 2.0
    """


class MissingParameterError(ConfigurationError):
    """A required parameter is missing. The message shows an example, in Python or (`in_toml`) in TOML syntax.

    Parameters
    ----------
    missing : str
        A description of the missing parameter.
    part : str
        The name of the class whose constructor lacks the parameter.
    **example
        Valid parameter values for the example.

    Examples
    --------
    >>> from flwr_robustcomp.errors import MissingParameterError
    >>> error = MissingParameterError("k or ratio", "TopK", ratio=0.05)
    >>> print(error)
    k or ratio must be given, as in TopK(ratio=0.05)
    >>> print(error.in_toml("compressor", "top-k"))
    k or ratio must be given, as in compressor = { name = "top-k", ratio = 0.05 }
    """

    def __init__(self, missing: str, part: str, **example: float) -> None:
        self.missing, self.example = missing, example
        written = ", ".join(f"{name}={value}" for name, value in example.items())
        super().__init__(f"{missing} must be given, as in {part}({written})")

    def __reduce__(self) -> tuple[object, ...]:
        """Unpickle without calling ``__init__``, whose arguments are not the exception's ``args``."""
        return ValueError.__new__, (type(self), *self.args), vars(self)

    def in_toml(self, key: str, name: str) -> str:
        """Return the error message with a TOML example that sets ``key`` to the component ``name`` with valid parameters."""
        written = "".join(f", {name} = {value}" for name, value in self.example.items())
        return f'{self.missing} must be given, as in {key} = {{ name = "{name}"{written} }}'


class UnknownKeyError(ConfigurationError):
    """An unknown configuration key. The message begins with the key as the user wrote it."""


class WireError(ValueError):
    """A peer sent malformed data that no honest sender produces. Only that peer's reply is rejected.

    Examples
    --------
    >>> from flwr_robustcomp import L1Sign, WireError
    >>> from flwr_robustcomp.compressors import Payload
    >>> import torch
    >>> try:
    ...     L1Sign().check(Payload((8,), torch.float32, (float("nan"),), bytes([255])))
    ... except WireError as error:
    ...     print(error)
    the scale must be finite, non-negative and exact in torch.float32, got nan
    """


class QuorumError(RuntimeError):
    """Too many consecutive rounds, or all, had fewer valid replies than the quorum.

    Attributes
    ----------
    result : Result
        The run's result so far, with its latest model.

    Examples
    --------
    >>> from flwr_robustcomp import QuorumError
    >>> def train(strategy, grid, model):
    ...     try:
    ...         return strategy.start(grid, model)
    ...     except QuorumError as error:
    ...         return error.result
    """

    result: Any


class NodeError(RuntimeError):
    """The code of a scenario's simulated node raised an exception, whose traceback is in ``details``."""

    def __init__(self, message: str, details: str = "") -> None:
        super().__init__(message)
        self.details = details


class WorkerError(RuntimeError):
    """A simulation's Ray worker failed, with its nodes' state. The same call repeats the run, or resumes its checkpoint.

    Examples
    --------
    >>> from flwr_robustcomp.simulations import WorkerError, run_scenario
    >>> def attempt(scenario):
    ...     try:
    ...         return run_scenario(scenario, engine="ray", checkpoint="kept")
    ...     except WorkerError as error:
    ...         print(error)
    """


def require(ok: bool, name: str, value: object, allowed: str) -> None:
    """Raise ``ConfigurationError(f"{name} must be {allowed}, got {value!r}")`` unless ``ok``.

    ``name`` is the parameter as the user wrote it, and ``allowed`` describes the valid interval or alternatives.
    """
    if not ok:
        raise ConfigurationError(f"{name} must be {allowed}, got {value!r}")


def require_one_of(known: Collection[object], name: str, value: object) -> None:
    """Raise `ConfigurationError` unless ``value`` is in ``known``; the message lists them and suggests the closest.

    Examples
    --------
    >>> from flwr_robustcomp.errors import ConfigurationError, require_one_of
    >>> try:
    ...     require_one_of(["inprocess", "ray"], "engine", "rya")
    ... except ConfigurationError as error:
    ...     print(error)
    engine must be one of inprocess, ray, got 'rya', did you mean 'ray'?
    """
    if value not in known:
        names = [str(option) for option in known]
        raise ConfigurationError(f"{name} must be one of {', '.join(names)}, got {value!r}{did_you_mean(value, names)}")


def did_you_mean(name: object, known: Iterable[str]) -> str:
    """Return an error message suffix that suggests the closest known name; empty if none is close.

    Examples
    --------
    >>> from flwr_robustcomp.errors import did_you_mean
    >>> did_you_mean("tirm", ["trim", "step_size"]), did_you_mean("hope", ["trim"])
    (", did you mean 'trim'?", '')
    >>> did_you_mean("L1Sign", ["l1-sign", "sign"])
    ", did you mean 'l1-sign'?"
    >>> did_you_mean("none", ["identity", "non-zeros"])
    ", did you mean 'identity'?"
    """
    plain = {_plain(option): option for option in known}
    near = difflib.get_close_matches(_plain(str(name)), list(plain), n=1)
    if _plain(str(name)) in ("no", "none", "off"):  # the compressor and the downlink that change nothing have other names
        near = [option for option in ("identity", "dense") if option in plain] or near
    return f", did you mean {plain[near[0]]!r}?" if near else ""


def _plain(name: str) -> str:
    """Normalise a name for comparison: lower case, without dashes and underscores."""
    return name.lower().replace("-", "").replace("_", "")


def printable(text: str, most: int = 200) -> str:
    r"""Escape untrusted text, from a peer or a file, so that it prints safely as one line in a terminal.

    Line breaks, escape sequences, direction marks and lone surrogates are escaped (``\n``, ``\x1b``); spaces of every width
    stay. Text beyond ``most`` characters is replaced by three dots.
    """
    shown = "".join(c if c.isprintable() or unicodedata.category(c) == "Zs" else ascii(c)[1:-1] for c in text[:most])
    return shown if len(text) <= most else f"{shown}..."


def in_words(error: BaseException) -> str:
    """Format an exception's type and message as one short, escaped line, since the message may quote an untrusted reply."""
    try:
        words = str(error)
    except Exception:  # noqa: BLE001 - an exception of a foreign class; its name must do
        words = ""
    return printable(f"{type(error).__name__}: {words}" if words else type(error).__name__)


def user_place(error: BaseException) -> str | None:
    """Return the file and line of the user's code at which an exception or its cause was raised; None if there is none."""
    if error.__cause__ is not None and (place := user_place(error.__cause__)):
        return place
    frames = [frame for frame in traceback.extract_tb(error.__traceback__) if _is_users(Path(frame.filename))]
    return f"{frames[-1].filename}:{frames[-1].lineno}" if frames else None


def _is_users(file: Path) -> bool:
    """Whether a source file belongs neither to this package, nor to Python or an installed library."""
    is_installed = bool({"site-packages", "dist-packages"}.intersection(file.parts))
    libraries = (Path(__file__).parent, Path(sysconfig.get_path("stdlib")))
    return file.suffix == ".py" and not is_installed and not any(map(file.is_relative_to, libraries))


def with_place(text: str, error: BaseException) -> str:
    """Return an exception's ``text``, followed by its `user_place` if it has one."""
    place = user_place(error)
    return text if place is None else f"{text} (at {place})"


def where(error: Exception) -> str:
    """Return the last eight frames of an exception's traceback, without its message, which may quote an untrusted reply."""
    return "".join(traceback.format_tb(error.__traceback__, limit=-8)).rstrip()
