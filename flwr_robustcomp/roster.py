"""The roster: names, sizes and trust that the operator declares for a federation's nodes."""

from __future__ import annotations

import base64
import functools
import hashlib
import json
import numbers
import os
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from flwr_robustcomp._internal.user_files import parse_toml, user_path
from flwr_robustcomp.construction import replaced
from flwr_robustcomp.errors import ConfigurationError, did_you_mean, printable, require, require_one_of

RosterSource = Mapping[Any, Mapping[str, Any]] | str | Path
"""The operator's list of nodes: ``{node: {"name": ..., "examples": ..., "trusted": ...}}``, inline TOML, or a file path."""

PARTITION = "partition-"
"""Prefix of a roster key, as in ``partition-3``, that identifies a simulated node by its partition id, not its node id."""

_FIELDS = ("name", "examples", "trusted")
_ID_COLUMNS = ("nodeid", "node", "id")
_TRUTH = {"true": True, "yes": True, "y": True, "x": True, "1": True, "false": False, "no": False, "n": False, "0": False}
# As German, French, Spanish and Italian spreadsheets save a boolean cell.
_TRUTH |= dict.fromkeys(("wahr", "vrai", "verdadero", "vero"), True) | dict.fromkeys(("falsch", "faux", "falso"), False)
_SPREADSHEET_DIGITS = 15
_MOST_UNPACKED = 2**21
"""The size limit in bytes of a roster file (the list of nodes) after any decompression; enough for about 50,000 nodes."""


@dataclass(frozen=True)
class Site:
    """What the operator declares about one node: its display name, its number of examples, and whether it is trusted."""

    name: str | None = None
    examples: int | None = None
    trusted: bool = False

    def __post_init__(self) -> None:
        require(self.name is None or (isinstance(self.name, str) and bool(self.name)), "name", self.name, "a non-empty text")
        if self.examples is not None:
            whole = isinstance(self.examples, numbers.Integral) and not isinstance(self.examples, bool)
            require(whole and 0 <= self.examples <= 2**53, "examples", self.examples, "an integer from 0 to 2^53")
        require(isinstance(self.trusted, bool), "trusted", self.trusted, "true or false")


_UNLISTED = Site()


@dataclass(frozen=True)
class Roster:
    """The names, dataset sizes and trust that the operator declares for nodes; ``roster[node_id]`` returns a `Site`.

    ``sites`` holds the entries, each listed under a node id or an alias: a partition, a public key fingerprint or
    ``"@account/name"``. ``keys`` maps the connected nodes' ids to their aliases; it is None until `resolved` fills it in.
    ``in_file`` says that the entries come from a file, which nodes cannot read, unlike the run config.

    Examples
    --------
    >>> from flwr_robustcomp.roster import load_roster
    >>> roster = load_roster({7: {"name": "Cleveland", "examples": 303}, 8: {"examples": 123}})
    >>> roster[7].name, roster.weight(7), roster.weight(9)
    ('Cleveland', 303, 123)
    """

    sites: Mapping[int | str, Site] = field(default_factory=dict)
    keys: Mapping[int, int | str] | None = None
    in_file: bool = field(default=False, compare=False, repr=False)

    def __getitem__(self, node: int) -> Site:
        return self.sites.get(self.key(node)) or _UNLISTED

    def key(self, node: int) -> int | str:
        """Return the id, partition, key fingerprint or name under which the operator lists this node, or would list it."""
        return node if node in self.sites else (self.keys or {}).get(node, node)

    @functools.cached_property
    def names(self) -> dict[int, str]:
        """The display names that the operator has given to nodes, by node id."""
        nodes = (*self.sites, *(self.keys or ()))
        return {node: name for node in nodes if isinstance(node, int) and (name := self[node].name)}

    @functools.cached_property
    def smallest(self) -> int | None:
        """The smallest declared number of examples above zero; None if there is none."""
        return min((site.examples for site in self.sites.values() if site.examples), default=None)

    def weight(self, node: int, fallback: float = 0) -> float:
        """Return a node's aggregation weight: the number of examples that the operator has declared for it.

        Without one, use ``fallback`` if it is non-zero. Otherwise use the smallest number declared for any node, so that a node
        gains nothing by being unlisted.
        """
        declared = self[node].examples
        return (fallback or self.smallest or 1) if declared is None else declared

    def resolved(
        self,
        partition_of: Mapping[int, int] | None,
        known_as: Mapping[int, Sequence[str]] | None = None,
        *,
        complete: bool = True,
    ) -> Roster:
        """Return a copy in which entries listed by partition, key fingerprint or name can also be looked up by node id.

        ``partition_of`` maps simulated nodes to partitions, and ``known_as`` maps deployed nodes to their fingerprints and
        names. A key that two nodes share matches neither. If ``complete``, an entry for a missing partition is an error.
        """
        keys = {node: f"{PARTITION}{partition}" for node, partition in (partition_of or {}).items()}
        allowed = f"one of {len(keys)} partitions" if keys else "an id, key or name: only simulations have partitions"
        for key in self.sites.keys() - keys.values() if complete else ():
            require(not str(key).startswith(PARTITION), "roster: a key", key, allowed)
        bearers = Counter(key for aliases in (known_as or {}).values() for key in aliases)
        for node, aliases in (known_as or {}).items():
            if entries := [key for key in aliases if key in self.sites and bearers[key] == 1]:
                keys[node] = entries[0]
        return replaced(self, keys=keys)

    def inline(self) -> str:
        """Return the entries as a TOML inline table, which `load_roster` reads."""
        entries = []
        for key, site in self.sites.items():
            fields = [f"name = {_literal(site.name)}"] if site.name else []
            fields += [f"examples = {site.examples}"] * (site.examples is not None) + ["trusted = true"] * site.trusted
            entries.append(f"{key if re.fullmatch('[a-z0-9-]+', str(key)) else _literal(str(key))} = {{{', '.join(fields)}}}")
        return f"{{{', '.join(entries)}}}"


def quoted(text: str) -> str:
    """Quote text as a TOML string, with unprintable characters escaped so that it is safe to print in a terminal."""
    return "".join(char if char.isprintable() else f"\\U{ord(char):08x}" for char in json.dumps(text, ensure_ascii=False))


def _literal(text: str) -> str:
    return f"'{text}'" if text.isprintable() and "'" not in text else quoted(text)


def fingerprint(encoded: str) -> str:
    """Return the SHA-256 fingerprint of an OpenSSH public key, given its base64 part, as ``ssh-keygen -l`` prints it."""
    return "SHA256:" + base64.b64encode(hashlib.sha256(base64.b64decode(encoded)).digest()).decode().rstrip("=")


def is_inline(source: object) -> bool:
    """Whether a roster is given as a string with a TOML inline table, ``"{...}"``, which ``--run-config`` can override."""
    return isinstance(source, str) and source.lstrip().startswith("{") and not source.lower().endswith((".toml", ".csv"))


def load_roster(source: RosterSource | None) -> Roster:
    """Load the nodes' declared names, sizes and trust from a mapping, inline TOML or a file; None and "" declare no nodes.

    Raises
    ------
    ConfigurationError
        With the file, the line or node, and the cause.

    Notes
    -----
    A file that does not end in ``.toml`` is CSV, with the columns ``node_id``, ``name``, ``examples``, ``trusted`` and
    ``notes``. If one of the first four is missing, an unknown column is refused as a likely misspelling. Spreadsheets round
    numbers to 15 digits, so a node id that looks rounded is refused unless a leading ``'`` marks it as text. A size such as
    1.000 is refused too, unless the file shows that its mark separates thousands, as a size of 1.250 does.
    """
    if source is None or source == "":
        return Roster()
    if isinstance(source, Mapping):
        return _from_mapping(source, "roster")
    if is_inline(source):
        return _from_mapping(_parsed(f"roster = {source}", "roster")["roster"], "roster")
    require(isinstance(source, str | os.PathLike), "roster", source, "a mapping, or the path of a TOML or CSV file")
    path = user_path(source)
    if path.suffix.lower() != ".toml":
        return replace(_from_csv(path), in_file=True)
    from flwr_robustcomp._internal.tables import read_text  # noqa: PLC0415 - most servers read no file

    entries = _parsed(read_text(path, _MOST_UNPACKED), str(path))
    require(bool(entries), str(path), entries, "a table for each node, headed by its id")
    return replace(_from_mapping(entries, str(path)), in_file=True)


def _parsed(text: str, origin: str) -> dict[str, Any]:
    try:
        return parse_toml(text)
    except ValueError as error:
        raise ConfigurationError(f"{origin} must be TOML: {error}") from error


def _from_mapping(entries: Mapping[Any, Any], origin: str) -> Roster:
    sites: dict[int | str, Site] = {}
    for key, fields in entries.items():
        try:
            node = node_key(key)
            require(isinstance(fields, Mapping), "its entry", fields, f"a table of {', '.join(_FIELDS)}")
            for name in fields:
                require_one_of(_FIELDS, "a field", name)
            _enter(sites, node, Site(**fields))
        except ConfigurationError as error:
            raise ConfigurationError(f"{origin}, node {printable(f'{key}: {error}', 400)}") from error
    return Roster(sites)


def _from_csv(path: Path) -> Roster:
    from flwr_robustcomp._internal.tables import column_key, is_missing, read_table  # noqa: PLC0415 - most servers read no file

    table = read_table(path, expect=_ID_COLUMNS, most=_MOST_UNPACKED)
    columns = [column_key(name) for name in table.columns]
    id_column = next((name for name in _ID_COLUMNS if name in columns), "node_id")
    ids = table.texts(id_column)
    absent = [name for name in _FIELDS if name not in columns]
    for name, key in zip(table.columns, columns, strict=True):
        # Beside all three fields, an extra column is harmless. Otherwise it may be a misspelt field.
        if absent and key not in (id_column, *_FIELDS, "notes"):
            allowed = f"node_id, {', '.join(_FIELDS)} or notes"
            raise ConfigurationError(f"{path}: a column must be {allowed}, got {name!r}{did_you_mean(name, absent)}")
    names, trusted = ([""] * len(ids) if name in absent else table.texts(name) for name in ("name", "trusted"))
    if "examples" not in absent:
        table.check_unsplit("examples", key=id_column)
    sizes = [None] * len(ids) if "examples" in absent else table.numbers("examples", whole=True)
    sites: dict[int | str, Site] = {}
    for row, (node, name, size, trust) in enumerate(zip(ids, names, sizes, trusted, strict=True)):
        try:
            require(is_missing(trust) or trust.lower() in _TRUTH, "trusted", trust, "true or false, yes or no, 1 or 0")
            site = Site(name or None, None if size is None else int(size), _TRUTH.get(trust.lower(), False))
            _enter(sites, node_key(_unrounded(node)), site)
        except ConfigurationError as error:
            raise table.error(row, str(error)) from error
    return Roster(sites)


def _unrounded(cell: str) -> str:
    """Return the node id in a CSV cell; raise `ConfigurationError` if a spreadsheet seems to have rounded it to 15 digits.

    About one real id in 10,000 looks rounded too. It is accepted if it is marked as text.
    """
    if as_text := re.fullmatch(r"""'(\d+)|="(\d+)\"""", cell):
        return as_text[1] or as_text[2]
    if re.fullmatch(rf"\d{{{_SPREADSHEET_DIGITS}}}0+|[\d.,]+[eE]\+?\d+", cell):
        fix = "enter the ids again in a column formatted as text, with ' before one that really ends in zeros"
        raise ConfigurationError(f"node id {cell} looks rounded by a spreadsheet: {fix}")
    return cell


def node_key(key: object, field: str = "its key") -> int | str:
    """Return the usual form of a node's id or alias; raise `ConfigurationError` about ``field`` if it is neither."""
    text = str(key)
    if partition := re.fullmatch("partition[-_]([0-9]+)", text):  # keys of the run config arrive with underscores
        return f"{PARTITION}{partition[1]}"
    if (public := re.fullmatch(r"ecdsa-sha2-\w+ ([A-Za-z0-9+/]+={0,2})( .*)?\s*", text)) and len(public[1]) % 4 == 0:
        return fingerprint(public[1])
    if re.fullmatch("SHA256:[A-Za-z0-9+/]{43}|@[^/]+/.+", text):
        return text
    valid = re.fullmatch("[0-9]{1,20}", text) is not None and int(text) < 2**64
    others = f"{PARTITION}N, a public key, its SHA256 fingerprint, or @account/name (anybody can register a bare name)"
    require(valid, field, key, f"a node id from 0 to 2^64 - 1, {others}")
    return int(text)


def _enter(sites: dict[int | str, Site], key: int | str, site: Site) -> None:
    if key in sites:
        raise ConfigurationError(f"node {key} must be in the roster once, got it twice")
    sites[key] = site
