"""CSV data that is already split by site (data owner): a file per site, or one file with a column that names the site."""

from __future__ import annotations

import functools
import json
import logging
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import numpy.typing as npt
import torch

from flwr_robustcomp._internal.tables import Table, bare_numbers, is_missing, is_number, non_numbers, read_table
from flwr_robustcomp._internal.user_files import plain_name, user_path
from flwr_robustcomp.errors import ConfigurationError, printable, require
from flwr_robustcomp.randomness import generator
from flwr_robustcomp.simulations.problems.images import Images, Split
from flwr_robustcomp.simulations.problems.limits import check_files

_SUFFIXES = (".csv", ".tsv", ".data")
_TEST_SHARE = 0.2
_MAX_CATEGORIES = 100
"""The most distinct values allowed in a text column. More suggest ids or free text, which are too large to one-hot encode."""

_FEWEST = 5
"""In a mostly numeric CSV column, a text value must occur in this many rows to count as a category rather than a typo."""

_MANY = 20
"""The number of distinct values above which a column no longer looks categorical."""

_NO_VALUE = ("", "?", "#N/A")
"""CSV values that mean "missing" in every column. "NA" and "none" are not listed, since they can name a site or a class."""

_TIMESTAMP = re.compile(
    r"\d{4}([-/.])\d\d?\1\d\d?(?!\d)|\d\d?([-/. ])(\d\d?|[a-z]{3,9})\2\d{4}|\d\d?/\d\d?/\d\d|\d\d?:\d\d:\d\d"
)
_LEAVE_OUT = "to leave it out, name the other columns in problem.features"
_LOG = logging.getLogger("flwr")

_Integers = npt.NDArray[np.int64]
_Floats = npt.NDArray[np.floating]


@dataclass(frozen=True)
class Sites:
    """A data set, split by site: the data owners, such as hospitals, each of which becomes a node.

    Attributes
    ----------
    examples : Images
        A table's row is a float32 image of shape (1, 1, features), so that the image networks accept it.
    names : list of str
        The site names, sorted; a site's index is its partition id.
    shares : list of numpy.ndarray
        Each site's row indices in ``examples.train``.
    """

    examples: Images
    names: list[str]
    shares: list[_Integers]

    def check_count(self, nodes: int) -> None:
        """Raise unless ``nodes`` equals the number of data sites. The error lists the smallest sites, as they may be typos."""
        smallest = sorted(zip(map(len, self.shares), self.names, strict=True))[:3]
        sizes = ", ".join(f"{name!r} {size}" for size, name in smallest)
        allowed = f"{len(self.names)}, the number of sites (fewest training rows: {sizes})"
        require(nodes == len(self.names), "nodes", nodes, allowed)


def load_sites(path: str, seed: int, *, label: str, site: str | None = None, features: Sequence[str] = ()) -> Sites:
    """Read CSV data that is split by site (data owner), and hold out a fifth of each site's rows for testing.

    Parameters
    ----------
    path : str
        A file, or a folder of files.
    seed : int
        Seeds the choice of test rows.
    label : str
        The column with the class. Columns of a file without a header are called "1", "2", ...
    site : str, optional
        The column that names the site; by default each file is one site.
    features : sequence of str
        The columns to learn from; by default all others.

    Notes
    -----
    Compression, delimiters, decimal commas and title rows are detected. Rows without a label are left out, with a warning.

    Numbers may carry a currency or percent sign. They are standardised by the training rows of all sites, which real sites
    would have to coordinate. A missing number, such as ``?`` or ``NA``, becomes their mean. Text is one-hot coded, and a column
    with over 100 categories is refused.
    """
    tables = [_labelled(_read(file, file.stat().st_mtime_ns, label), label) for file in _files(user_path(path))]
    site_of = [
        name for table in tables for name in (_filled(table, site) if site else [plain_name(table.path).stem] * len(table.rows))
    ]
    names, owners = np.unique(site_of, return_inverse=True)
    labels = _labels(tables, label)
    held_out = held_out_rows(owners, labels, seed)
    require(bool(held_out.any()), "problem.data_dir", path, "a table with enough rows to hold out a fifth of a site")
    features = _feature_columns(tables, label, site, features)
    _refuse_free_text(tables, features)
    columns = [_encoded(tables, column, ~held_out) for column in features]
    inputs = np.concatenate(columns, axis=1, dtype=np.float32)[:, None, None]  # (n, 1, 1, features)
    train, test = (Split(torch.from_numpy(inputs[rows]), torch.from_numpy(labels[rows])) for rows in (~held_out, held_out))
    owners = owners[~held_out]
    return Sites(Images(train, test, white=1.0), names.tolist(), [np.flatnonzero(owners == i) for i in range(len(names))])


def held_out_rows(owners: _Integers, labels: np.ndarray, seed: int) -> npt.NDArray[np.bool_]:
    """Return which rows are for testing: a fifth of each site's. ``owners`` has each row's site, counted from 0."""
    rng = generator(seed, "held-out rows")
    held_out = np.zeros(len(owners), dtype=bool)
    for owner in np.unique(owners):
        rows = rng.permutation(np.flatnonzero(owners == owner))
        held_out[rows[: round(_TEST_SHARE * len(rows))]] = True
    return held_out & np.isin(labels, labels[~held_out])  # every class is trained on


def site_files(folder: Path) -> list[Path]:
    """Return the tables in a folder, without the lock files of Excel and the resource forks of macOS."""
    visible = [file for file in folder.iterdir() if not file.name.startswith((".", "~$"))]
    # One file for each site: a.csv wins over the a.csv.gz that it was unpacked from.
    by_name = {plain_name(file): file for file in sorted(visible, reverse=True)}
    return sorted(file for name, file in by_name.items() if name.suffix.lower() in _SUFFIXES)


def _files(path: Path) -> list[Path]:
    files = site_files(path) if path.is_dir() else [path]
    allowed = f"a CSV file, or a folder of {', '.join(_SUFFIXES)} files"
    require(bool(files) and all(file.is_file() for file in files), "problem.data_dir", str(path), allowed)
    check_files(path, files)
    return files


@functools.lru_cache(maxsize=1)
def _read(file: Path, modified: int, label: str) -> Table:
    """Read a CSV file that has the column ``label``, with a cache; ``modified``, the file's mtime, only keys the cache."""
    table = read_table(file, header=None) if label.isdecimal() else read_table(file, expect=(label,))
    if label.isdecimal() and label not in table.columns and _header_is_data(whole := read_table(file, header=False), label):
        table = whole
    if label.isdecimal() and len(table.columns) > 2 and list(table.rows[0]) == [str(i) for i in range(len(table.columns))]:
        raise table.error(0, "this looks like a header from pandas: delete it if it is one, or else move it down")
    if table.truncated:
        raise table.error(-1, f"the file is truncated: its last row must have {len(table.columns)} cells")
    return table


def _header_is_data(table: Table, label: str) -> bool:
    """Guess whether a CSV file's first row is data rather than a header.

    It is data if its value recurs further down in the column ``label``, or if that happens in at least half of the columns.
    """
    again = {name: table.rows[0][index] in table.texts(index)[1:] for index, name in enumerate(table.columns)}
    return again.get(label, False) or 2 * sum(again.values()) >= len(again)


def _warn(words: str) -> None:
    _LOG.warning("%s", printable(words, 600))


def _labelled(table: Table, label: str) -> Table:
    """Return the table without the rows that have no label."""
    cells = table.texts(label)
    missing = {cell for cell in set(cells) if is_missing(cell)}
    classes = set(cells) - missing
    if not (classes and all(map(is_number, classes))):
        if doubtful := {cell for cell in missing.difference(_NO_VALUE) if cell.casefold() not in ("none", "-")}:
            row = next(row for row, cell in enumerate(cells) if cell in doubtful)
            advice = "empty such cells if it marks a missing value, or give the class another name"
            raise table.error(row, f"column {label} must hold classes, got {cells[row]!r}: {advice}")
        missing.intersection_update(_NO_VALUE)
    if not missing:
        return table
    kept = [row for row, cell in enumerate(cells) if cell not in missing]
    if not kept:
        raise ConfigurationError(f"problem.label must be a column with values, got {label!r}, which is empty in {table.path}")
    first = next(line for line, cell in zip(table.lines, cells, strict=True) if cell in missing)
    count = f"{len(cells) - len(kept)} of {len(cells)} rows"
    _warn(f"{table.path}: column {label} has no value in {count}, first in line {first}; they are left out")
    return replace(table, rows=[table.rows[row] for row in kept], lines=[table.lines[row] for row in kept])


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
    """Return a column's values; raise `ConfigurationError` if any row has none."""
    cells = table.texts(column)
    for row, cell in enumerate(cells):
        if cell in _NO_VALUE:
            raise table.error(row, f"column {column} must have a value in every row, got {cell!r}")
    return cells


def _is_numeric(cells: Sequence[str]) -> bool:
    """Return whether a column is numeric: at least half of its cells are numbers, and the others look like typos.

    If every non-numeric value occurs often, like "5more" in a column of 2, 3, 4 and "5more", the column is categorical instead.
    """
    counts = Counter(cells)
    others = non_numbers(counts)
    text = [counts[cell] for cell in others if not is_missing(cell)]
    for cell in filter(is_missing, others):
        del counts[cell]
    frequent = bool(text) and min(text) >= max(_FEWEST, counts.total() / 100) and len(counts) <= _MAX_CATEGORIES
    return 2 * sum(text) <= counts.total() and not frequent


def _is_quantity(cells: Sequence[str]) -> bool:
    """Return whether a feature column is used as numbers, rather than one-hot coded.

    A column of a few numeric codes and a frequent text, such as "unknown", counts as categorical.
    """
    if _is_numeric(cells):
        return True
    bare = bare_numbers(cells)
    return _is_numeric(bare) and (len(set(bare)) > _MANY or all(new or not old for new, old in zip(bare, cells, strict=True)))


def _within_edits(text: str, other: str, edits: int) -> bool:
    """Return whether two strings differ by at most ``edits`` insertions, deletions, substitutions or adjacent swaps."""
    if abs(len(text) - len(other)) > edits:
        return False
    same = next((i for i, (a, b) in enumerate(zip(text, other, strict=False)) if a != b), None)
    if same is None:
        return True
    text, other = text[same:], other[same:]
    rests = [(text[1:], other), (text, other[1:]), (text[1:], other[1:])]
    if text[:2] == other[1::-1]:
        rests.append((text[2:], other[2:]))
    return edits > 0 and any(_within_edits(a, b, edits - 1) for a, b in rests)


def _is_misspelling(name: str, other: str, *, rare: bool) -> bool:
    """Return whether the class label ``name`` looks like a misspelling of the label ``other``.

    A difference in punctuation alone always counts. A small typo counts only if ``rare`` says that ``name`` is much rarer, and
    both labels contain the same numbers.
    """
    first, second = (re.sub(r"(?<=[^\W\d])-(?=[^\W\d])|(?<!\d)\.|\.(?!\d)|[\s_'\"*]", "", text) for text in (name, other))
    if first == second:
        return True
    if not rare or re.findall(r"-?\d+", first) != re.findall(r"-?\d+", second):
        return False
    longest = max(len(first), len(second))
    return longest >= 3 and _within_edits(first, second, 2 if longest > 8 else 1)


def _warn_of_odd_classes(column: str, cells: Sequence[str]) -> None:
    """Warn of classes that look like a misspelling of a larger class, or like a stray row."""
    ranked = Counter(cells).most_common()
    for rank, (name, count) in enumerate(ranked):
        larger = ranked[: min(rank, _MAX_CATEGORIES)]
        near = next((other for other, size in larger if _is_misspelling(name, other, rare=size >= 10 * count)), None)
        becomes = f"column {column}: {name!r} ({count} rows) becomes a class of its own"
        if near is not None:
            _warn(f"{becomes} beside {near!r}: correct it if it is misspelt")
        elif count == 1 and len(ranked) <= _MANY and len(cells) >= 10 * len(ranked):
            _warn(f"{becomes}: correct or delete the row if it is a slip or a total")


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
    classes, labels = np.unique(keys, return_inverse=True)
    if len(classes) > _MANY and (2 * len(classes) > len(cells) or (values and (classes % 1).any())):
        _warn(f"column {column} gives {len(classes)} classes, as ids and measurements do: problem.label must name a class")
    elif not values:
        _warn_of_odd_classes(column, keys.tolist())
    require(len(classes) >= 2, "problem.label", column, "a column with at least 2 classes")
    return labels.astype(np.int64)


def _cells(tables: Sequence[Table], column: str) -> list[str]:
    return [cell.casefold() for table in tables for cell in table.texts(column)]


def _categories(cells: Sequence[str]) -> list[str]:
    """Return a column's distinct values, sorted; all missing values become the empty string."""
    return sorted({"" if is_missing(cell) else cell for cell in set(cells)})


def _refuse_free_text(tables: Sequence[Table], features: Sequence[str]) -> None:
    """Raise `ConfigurationError`, naming the columns and how to omit them, if text columns have too many distinct values."""
    refused = {}
    for column in features:
        cells = _cells(tables, column)
        if not non_numbers(set(cells)) or len(texts := _categories(cells)) <= _MAX_CATEGORIES:
            continue
        words = [text for text in non_numbers(bare_numbers(texts)) if text]
        if len(words) > _MANY or not _is_quantity(cells):  # this many words among numbers are codes, not typos
            example = non_numbers(texts)[-1]
            refused[column] = f"{column!r} ({len(texts)} texts such as {printable(example, 30)!r})"
    if not refused:
        return
    others = [column for column in features if column not in refused]
    setting = json.dumps(others, ensure_ascii=False)
    advice = f"set problem.features = {setting}" if len(setting) <= 400 else "name the other columns in problem.features"
    advice = f"to learn from the rest, {advice}" if others else "no other column is left to learn from"
    got = printable(", ".join(refused.values()), 600)
    raise ConfigurationError(
        f"a column must hold numbers or at most {_MAX_CATEGORIES} categories, got {got}: {printable(advice, 500)}"
    )


def _encoded(tables: Sequence[Table], column: str, training: npt.NDArray[np.bool_]) -> _Floats:
    """Return a column of all ``tables`` as features: standardised numbers, shape (n, 1), or one-hot encoded text.

    ``training`` masks the training rows, which give the mean and standard deviation.
    """
    cells = _cells(tables, column)
    return _standardised(tables, column, training) if _is_quantity(cells) else _one_hot(tables, column, cells)


def _standardised(tables: Sequence[Table], column: str, training: npt.NDArray[np.bool_]) -> _Floats:
    try:
        values = np.array([number for table in tables for number in table.numbers(column, bare=True)], dtype=np.float64)
    except ConfigurationError as error:
        raise ConfigurationError(
            f"{error}; correct the cell or, to leave the column out, name the others in problem.features"
        ) from error
    if len(values) > _MANY and (np.diff(values) == 1).all():
        _warn(f"column {column!r} only counts the rows: {_LEAVE_OUT}")
    known = values[training & ~np.isnan(values)]
    if not len(known):
        return np.zeros((len(values), 1))
    return np.where(np.isnan(values), 0.0, (values - known.mean()) / (known.std() or 1.0))[:, None]


def _one_hot(tables: Sequence[Table], column: str, cells: Sequence[str]) -> _Floats:
    categories = _categories(cells)
    texts = [text for text in non_numbers(categories) if text]
    if len(categories) - len(texts) > max(_MANY, len(texts)):
        places = ((table, row, cell) for table in tables for row, cell in enumerate(table.texts(column)))
        table, row, cell = next(place for place in places if place[2].casefold() in texts)
        raise table.error(row, f"column {column} must hold numbers, got {cell!r}: correct such cells or, {_LEAVE_OUT}")
    if len(categories) > max(len(cells) / 2, _MANY):
        _warn(f"column {column!r} has another text in most rows, as ids, notes and timestamps do: {_LEAVE_OUT}")
    elif texts and all(map(_TIMESTAMP.match, texts)):
        _warn(f"column {column!r} is read as {len(categories)} categories, and not as dates or times: {_LEAVE_OUT}")
    codes = {text: code for code, text in enumerate(categories)}
    return np.eye(len(categories), dtype=np.float32)[[codes.get(cell, 0) for cell in cells]]
