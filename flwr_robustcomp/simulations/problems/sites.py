"""Natural partitions: a CSV file per site, or one file with a column that names the site."""

from __future__ import annotations

import difflib
import functools
import logging
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import numpy.typing as npt
import torch

from flwr_robustcomp._internal.tables import Table, is_missing, is_number, read_table
from flwr_robustcomp._internal.user_files import plain_name, user_path
from flwr_robustcomp.errors import ConfigurationError, printable, require
from flwr_robustcomp.randomness import generator
from flwr_robustcomp.simulations.problems.images import Images, Split

__all__ = ["Sites", "load_sites"]

_SUFFIXES = (".csv", ".tsv", ".data")
_TEST_SHARE = 0.2
_MAX_CATEGORIES = 100
"""A text column with more values holds ids or free text, and its one-hot code would grow with the square of the rows."""

_FEWEST = 5
"""Rows from which a text among numbers is no typo."""

_LEAVE_OUT = "to leave it out, name the other columns in problem.features"
_LOG = logging.getLogger("flwr")

_Integers = npt.NDArray[np.int64]
_Floats = npt.NDArray[np.floating]


@dataclass(frozen=True)
class Sites:
    """A table, split by site.

    Attributes
    ----------
    examples : Images
        Each row as a float32 image of shape (1, 1, features), so that the networks for images take it.
    names : list of str
        The sites in sorted order, which is that of the partition ids.
    shares : list of numpy.ndarray
        Each site's positions in ``examples.train``.
    """

    examples: Images
    names: list[str]
    shares: list[_Integers]

    def check_count(self, nodes: int) -> None:
        """Raise unless there are so many sites; name the smallest, because a typo or a row of totals makes a site."""
        smallest = sorted(zip(map(len, self.shares), self.names, strict=True))[:3]
        sizes = ", ".join(f"{name!r} {size}" for size, name in smallest)
        allowed = f"{len(self.names)}, the number of sites (fewest training rows: {sizes})"
        require(nodes == len(self.names), "nodes", nodes, allowed)


def load_sites(path: str, seed: int, *, label: str, site: str | None = None, features: Sequence[str] = ()) -> Sites:
    """Read the sites' rows, and hold out a fifth of each site for testing.

    Parameters
    ----------
    path : str
        A file, or a folder of files.
    seed : int
        Of the held-out rows.
    label : str
        The column with the class. Columns of a file without a header are called "1", "2", ...
    site : str, optional
        The column that names the site; by default each file is one.
    features : sequence of str
        The columns to learn from; by default all others.

    Notes
    -----
    Numbers are standardised by the training rows of all sites, and a missing one becomes their mean. Text is one-hot coded.
    """
    tables = [_read(file, file.stat().st_mtime_ns, label) for file in _files(user_path(path))]
    site_of = [
        name for table in tables for name in (_filled(table, site) if site else [plain_name(table.path).stem] * len(table.rows))
    ]
    names, owners = np.unique(site_of, return_inverse=True)
    rng = generator(seed, "held-out rows")
    held_out = np.zeros(len(owners), dtype=bool)
    for owner in range(len(names)):
        rows = rng.permutation(np.flatnonzero(owners == owner))
        held_out[rows[: round(_TEST_SHARE * len(rows))]] = True
    labels = _labels(tables, label)
    held_out &= np.isin(labels, labels[~held_out])  # every class is trained on
    require(bool(held_out.any()), "problem.data_dir", path, "a table with enough rows to hold out a fifth of a site")
    columns = [_encoded(tables, column, ~held_out) for column in _feature_columns(tables, label, site, features)]
    inputs = np.concatenate(columns, axis=1, dtype=np.float32)[:, None, None]  # (n, 1, 1, features)
    train, test = (Split(torch.from_numpy(inputs[rows]), torch.from_numpy(labels[rows])) for rows in (~held_out, held_out))
    owners = owners[~held_out]
    return Sites(Images(train, test, white=1.0), names.tolist(), [np.flatnonzero(owners == i) for i in range(len(names))])


def _files(path: Path) -> list[Path]:
    files = [path]
    if path.is_dir():  # without the lock files of Excel and the resource forks of macOS
        visible = [file for file in path.iterdir() if not file.name.startswith((".", "~$"))]
        # One file for each site: a.csv wins over the a.csv.gz that it was unpacked from.
        by_name = {plain_name(file): file for file in sorted(visible, reverse=True)}
        files = [file for name, file in by_name.items() if name.suffix.lower() in _SUFFIXES]
    allowed = f"a CSV file, or a folder of {', '.join(_SUFFIXES)} files"
    require(bool(files) and all(file.is_file() for file in files), "problem.data_dir", str(path), allowed)
    return sorted(files)


@functools.lru_cache(maxsize=1)
def _read(file: Path, modified: int, label: str) -> Table:
    """Read a file once for all seeds; ``modified`` only keys the cache."""
    table = read_table(file, header=None) if label.isdecimal() else read_table(file, expect=(label,))
    if label.isdecimal() and label not in table.columns and _header_is_data(whole := read_table(file, header=False)):
        table = whole
    if table.truncated:
        raise table.error(-1, f"the file is truncated: its last row must have {len(table.columns)} cells")
    return table


def _header_is_data(table: Table) -> bool:
    """Whether most cells of the first row occur again in their columns, as in a table of text without a header."""
    return 2 * sum(cell in table.texts(index)[1:] for index, cell in enumerate(table.rows[0])) >= len(table.columns)


def _feature_columns(tables: Sequence[Table], label: str, site: str | None, features: Sequence[str]) -> Sequence[str]:
    widest = max(tables, key=lambda table: len(table.columns))
    if features:
        leaks = widest.index(label) in map(widest.index, features)
        require(not leaks, "problem.features", list(features), f"without the label {label!r}")
        return features
    taken = {widest.index(label), widest.index(site or label)}
    # A column without a name holds the row numbers of pandas or R.
    others = [column for index, column in enumerate(widest.columns) if column and index not in taken]
    require(bool(others), f"columns of {widest.path}", list(widest.columns), "more than label and site")
    return others


def _filled(table: Table, column: str) -> list[str]:
    """Return a column that every row needs. "NA" and "none" can be the name of a site or a class."""
    cells = table.texts(column)
    for row, cell in enumerate(cells):
        if cell in ("", "?", "#N/A"):
            raise table.error(row, f"column {column} must have a value in every row, got {cell!r}")
    return cells


def _is_numeric(cells: Sequence[str]) -> bool:
    """Return whether most cells are numbers. Rare text among them is then a typo; frequent text, as "5more", a category."""
    counts = Counter(cell for cell in cells if not is_missing(cell))
    text = [count for cell, count in counts.items() if not is_number(cell)]
    frequent = bool(text) and min(text) >= max(_FEWEST, counts.total() / 100) and len(counts) <= _MAX_CATEGORIES
    return 2 * sum(text) <= counts.total() and not frequent


def _warn_of_misspellings(column: str, cells: Sequence[str]) -> None:
    """Warn of each rare class whose name is close to that of a much larger one."""
    counts = Counter(cells)
    for name, count in counts.items():
        larger = [other for other, size in counts.items() if size >= 10 * count]
        if near := difflib.get_close_matches(name, larger, n=1, cutoff=0.75):
            words = f"{name!r} ({count} rows) becomes a class of its own beside {near[0]!r}: correct it if it is misspelt"
            _LOG.warning("%s", printable(f"column {column}: {words}", 400))


def _labels(tables: Sequence[Table], column: str) -> _Integers:
    cells = [cell for table in tables for cell in _filled(table, column)]
    values: list[float | None] = []
    if _is_numeric(cells):  # 1 and 1.0 are one class
        for table in tables:
            numbers = table.numbers(column)
            if None in numbers:
                raise table.error(numbers.index(None), f"column {column} must have a value in every row, got none")
            values += numbers
    keys = np.array(values) if values else np.array([cell.casefold() for cell in cells])
    if not values:
        _warn_of_misspellings(column, keys.tolist())
    classes, labels = np.unique(keys, return_inverse=True)
    require(len(classes) >= 2, "problem.label", column, "a column with at least 2 classes")
    return labels.astype(np.int64)


def _encoded(tables: Sequence[Table], column: str, training: npt.NDArray[np.bool_]) -> _Floats:
    """Return a column as features, shape (n, 1) for numbers and (n, categories) for text."""
    cells = [cell.casefold() for table in tables for cell in table.texts(column)]
    if _is_numeric(cells):
        values = np.array([number for table in tables for number in table.numbers(column)], dtype=np.float64)
        known = values[training & ~np.isnan(values)]
        if not len(known):
            return np.zeros((len(values), 1))
        return np.where(np.isnan(values), 0.0, (values - known.mean()) / (known.std() or 1.0))[:, None]
    categories, codes = np.unique(["" if is_missing(cell) else cell for cell in cells], return_inverse=True)
    if len(categories) > _MAX_CATEGORIES:
        raise ConfigurationError(
            f"column {column!r} must hold numbers or at most {_MAX_CATEGORIES} categories, got {len(categories)} texts "
            f"such as {printable(str(categories[-1]), 40)!r}: {_LEAVE_OUT}"
        )
    if len(categories) > max(len(cells) / 2, 20):
        _LOG.warning("column %r has another text in most rows, as ids, notes and timestamps do: %s", column, _LEAVE_OUT)
    return np.eye(len(categories), dtype=np.float32)[codes]
