"""Read CSV files as spreadsheets export them, and write CSV that they show as it is."""

from __future__ import annotations

import csv
import functools
import io
import math
import re
import unicodedata
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from itertools import filterfalse
from pathlib import Path

from flwr_robustcomp._internal.user_files import decode_text, read_bytes, user_path
from flwr_robustcomp.errors import ConfigurationError, did_you_mean, printable

_DELIMITERS = "\t;|,"
"""Candidate delimiters in order of preference. The comma is last because it may also be the decimal mark."""

_SAMPLED_LINES = 200
_MISSING = frozenset({"", "?", "-", "na", "n/a", "#n/a", "nan", "null", "none"})
_NO_NUMBER = re.compile(r"unknown|missing|n\.a\.?|<na>|\\n|\.+|-+|[\u2013\u2014]|#[a-z/0]+[!?]", re.IGNORECASE)
"""Matches words and spreadsheet errors that mean "missing" in a numeric column. In a text column they are real values."""

_UNIT = re.compile(r"\s*([$%\u00a2-\u00a5\u20a0-\u20bf])\s*")
"""Matches a currency or percent sign, with surrounding spaces."""

_INVISIBLE = dict.fromkeys(map(ord, "\u00ad\u200b\u200e\u200f\u2060\ufeff"))
"""Characters to delete: soft hyphens, zero-width spaces and direction marks. Joiners stay, because some scripts need them."""

_CELLS, _CELLS_PER_CHARACTER = 10**6, 10
"""Limit on a table's cells after short rows are padded: the larger of a fixed count and a count per character of the file."""

_GROUPING = " '\u2019\u00a0\u202f"
_NUMBER = {
    mark: re.compile(rf"[+-]?(?=[{mark}]?\d)(\d*|[1-9]\d{{0,2}}([{other}{_GROUPING}]\d{{3}})+)([{mark}]\d*)?([eE][+-]?\d+)?")
    for mark, other in ((".", ","), (",", "."))
}
_SEPARATOR = {mark: re.compile(rf"[^\deE+\-{mark}]") for mark in _NUMBER}
_PLAIN = re.compile(r"-?(?![1-9]\d{0,2}\.\d{3}(?!\d))\d{1,99}(?:\.\d*)?(?:[eE][+-]?\d\d?)?")
"""Matches a finite number as programs write it, whose point cannot separate thousands. Such cells need no closer look."""

_ROUND_THOUSANDS = re.compile(r"(\+?[1-9]\d{0,2})([.,])000")
"""Matches a number that is whole whether its mark is a decimal mark or a thousands separator."""


@dataclass(frozen=True)
class Table:
    """A parsed CSV file. Every cell is a string, normalised by `plain_text`.

    Attributes
    ----------
    path : Path
        For error messages.
    columns : sequence of str
        The header; "1", "2", ... for a file without one. Methods take a column's name, or its position from 0.
    rows : sequence of sequence of str
        Each as long as ``columns``.
    lines : sequence of int
        Each row's line in the file, from 1.
    delimiter : str
        The character that separates the cells.
    truncated : bool
        Whether the file ends inside a row: the last has no line end, and fewer cells than every other.
    """

    path: Path
    columns: Sequence[str]
    rows: Sequence[Sequence[str]]
    lines: Sequence[int]
    delimiter: str
    truncated: bool = False

    def error(self, row: int, problem: str) -> ConfigurationError:
        """Return an error that names the file and the line of a row."""
        return ConfigurationError(f"{self.path}, line {self.lines[row]}: {printable(problem, 400)}")

    def index(self, column: str | int) -> int:
        """Return the position of a column; case, spaces, dashes and underscores in its name do not matter."""
        if isinstance(column, int):
            return column
        matches = self._positions.get(column_key(column), [])
        matches = [i for i in matches if self.columns[i] == column] or matches  # "t" and "T" can be two columns
        if len(matches) != 1:
            hint = ": give each column a name of its own" if matches else did_you_mean(column, self.columns)
            raise ConfigurationError(
                f"{self.path} must have one column {column!r}, got {printable(', '.join(self.columns))}{hint}"
            )
        return matches[0]

    def texts(self, column: str | int) -> list[str]:
        """Return the cells of a column."""
        index = self.index(column)
        return [row[index] for row in self.rows]

    def numbers(self, column: str | int, *, whole: bool = False, bare: bool = False) -> list[float | None]:
        """Return a column as finite numbers, with None for missing values.

        The decimal mark is inferred from the column. If most of its cells, like "1,250", fit both marks, the whole file
        decides, so that one slip cannot turn them all into thousands. A comma-separated file defaults to the point.
        ``whole`` allows only integers, so "1.250" and "1,250" both mean 1250. "1.000" is then never 1: it is 1000 if its
        mark is known to separate thousands, and is refused otherwise. ``bare`` first strips currency and percent
        signs, and treats markers such as "unknown" as missing.

        Raises
        ------
        ConfigurationError
            For a cell that is not a number, or whose decimal mark is ambiguous.
        """
        name, cells = self.columns[self.index(column)], self.texts(column)
        cells = bare_numbers(cells) if bare else cells
        votes = _votes(cells, whole=whole)
        marks = _proven_mark(votes, margin=0 if whole else votes[".,"]) or self._decimal_mark or _proven_mark(votes)
        marks = marks or ("." if self.delimiter == "," else ".,")
        plain = filter(_PLAIN.fullmatch, set(cells)) if marks == "." and not whole else ()
        numbers: dict[str, float | None] = {cell: float(cell) for cell in plain}
        for row, cell in enumerate(cells):
            if cell in numbers:
                continue
            if whole and (parts := _ROUND_THOUSANDS.fullmatch(cell)) and parts[2] in marks:
                allowed = f"written as {parts[1]} or as {parts[1]}000"
                raise self.error(row, f"{name} must be {allowed}, got {cell!r}, which can be either")
            readings = sorted({value for mark in marks if (value := _number(cell, mark, whole=whole)) is not None})
            if len(readings) > 1:
                either = " or ".join(f"{value:g}" for value in readings)
                advice = "save it without thousands separators; if it has none, give this number one more decimal, a 0"
                raise self.error(row, f"{cell!r} in column {name} can be {either}: {advice}")
            if not readings and not is_missing(cell):
                raise self.error(row, f"column {name} must hold {'whole ' if whole else ''}numbers, got {cell!r}")
            numbers[cell] = readings[0] if readings else None
        return [numbers[cell] for cell in cells]

    def check_unsplit(self, column: str | int, *, key: str | int) -> None:
        """Raise `ConfigurationError` if the delimiter has cut whole thousands of ``column`` in two, as in an unquoted 1,000.

        The row still fits the header if its next cell was left out, which the required column ``key`` cannot be. Digits
        other than 000 may be a name, such as a site's code, and are taken as one.
        """
        index = self.index(column)
        if self.delimiter not in ", " or index + 1 in (self.index(key), len(self.columns)):
            return
        name, following = self.columns[index : index + 2]
        for row, cells in enumerate(self.rows):
            if re.fullmatch(r"[1-9]\d{0,2}[, ]000", number := self.delimiter.join(cells[index : index + 2])):
                advice = f"if these are two cells, put the column {following} first"
                raise self.error(row, f"{name} must be written without a thousands separator, got {number!r}; {advice}")

    @functools.cached_property
    def _positions(self) -> dict[str, list[int]]:
        positions: dict[str, list[int]] = {}
        for index, name in enumerate(self.columns):
            positions.setdefault(column_key(name), []).append(index)
        return positions

    @functools.cached_property
    def _decimal_mark(self) -> str:
        return _proven_mark(_votes(cell for row in self.rows for cell in row))


def read_table(path: str | Path, *, header: bool | None = True, expect: Collection[str] = (), most: int | None = None) -> Table:
    """Read a CSV file, skipping empty rows, empty columns, and any title lines above the table.

    Parameters
    ----------
    header : bool or None
        Whether the table's first row names the columns. None assumes so if that row has no number.
    expect : collection of str
        Expected column names: the table starts at the first row that has one. Without a match, leading rows are skipped as
        titles if they have no number and are at most half filled.
    most : int, optional
        Limit in bytes on the decompressed size of a compressed file.

    Raises
    ------
    ConfigurationError
        If the file cannot be read, has no data, or has a row that does not fit the header.
    """
    path = user_path(path)
    text = read_text(path, most)
    if declared := re.match(r'"?sep=(.)"?(?=[\r\n])', text):  # Excel's own hint
        text = text[declared.end() :]
    delimiter = declared[1] if declared else _delimiter(text)
    if delimiter == ";" and text.partition("\n")[0].endswith(","):  # padded by a spreadsheet that expected commas
        text = re.sub(r"(?<!,),+$", "", text, flags=re.MULTILINE)
    rows = _split(path, text, delimiter)
    rows = rows[_first_row([cells for _, cells in rows], expect) :]
    if header is None:
        header = bool(rows) and not _has_number(rows[0][1])
    if len(rows) <= header:
        raise ConfigurationError(f"{path} must have rows of data, got none")
    top = rows[0][1]
    width = max(i for i, cell in enumerate(top, 1) if cell) if header else len(top)
    if len(rows) * width > max(_CELLS, _CELLS_PER_CHARACTER * len(text)):
        raise ConfigurationError(f"{path}: rows must fill the {width:,} columns of line {rows[0][0]}, got far shorter ones")
    truncated = not text.endswith("\n") and len(rows[-1][1]) < min((len(cells[:width]) for _, cells in rows[:-1]), default=0)
    for line, cells in rows:
        if any(cells[width:]):
            raise ConfigurationError(f"{path}, line {line}: a row must have at most {width} cells, got {len(cells)}")
        if delimiter == " " and len(cells) < width:  # nothing shows which cell is missing
            raise ConfigurationError(f"{path}, line {line}: a row must have {width} cells between spaces, got {len(cells)}")
        cells.extend([""] * (width - len(cells)))
    # Without a header a column is known by its position, so an empty one stays.
    used = [i for i in range(width) if not header or any(cells[i] for _, cells in rows)]
    body = [(line, cells) for line, cells in rows if not header or cells != top]  # joined files repeat the header
    columns = [top[i] if header else str(i + 1) for i in used]
    return Table(
        path, columns, [[cells[i] for i in used] for _, cells in body], [line for line, _ in body], delimiter, truncated
    )


def read_text(path: Path, most: int | None = None) -> str:
    """Read a text file, decompressed to at most ``most`` bytes, in a common encoding; `ConfigurationError` if that fails."""
    data = read_bytes(path, most)
    try:
        return decode_text(data)
    except ValueError as error:
        if b"\0" not in data and not data.startswith(b"%PDF"):
            raise ConfigurationError(
                f"{path} must be in UTF-8, UTF-16, UTF-32 or Windows-1252, got another encoding: save it as CSV (UTF-8)"
            ) from error
        raise ConfigurationError(
            f"{path} must be text, got a workbook, an archive or other binary data: unpack it, or save it as CSV (UTF-8)"
        ) from error


def bare_numbers(cells: Sequence[str]) -> list[str]:
    """Strip the currency or percent sign from a numeric column, and replace markers such as "unknown" or "#DIV/0!" by "".

    The signs are kept if the column mixes different ones.
    """
    distinct = [*filterfalse(_PLAIN.fullmatch, set(cells))]
    one_unit = len({unit for cell in distinct for unit in _UNIT.findall(cell)}) == 1
    bare = {cell: "" if _NO_NUMBER.fullmatch(cell) else cell for cell in distinct}
    if one_unit:
        bare |= {cell: number for cell in distinct if is_number(number := _UNIT.sub("", cell, count=1))}
    return [*map(bare.get, cells, cells)]


def plain_text(text: str) -> str:
    """Normalise text for comparison: compose accents (NFC), delete invisible characters, unify spaces and strip the ends."""
    if not text.isascii():
        text = re.sub(r"[^\S\t\n]", " ", unicodedata.normalize("NFC", text.translate(_INVISIBLE)))
    return text.strip()


def column_key(name: str) -> str:
    """Normalise a column name for comparison, ignoring case, spaces, dashes and underscores."""
    return re.sub(r"[\s_-]", "", plain_text(name)).casefold()


def is_missing(cell: str) -> bool:
    """Return whether a cell is empty or a usual mark for a missing value."""
    return cell.casefold() in _MISSING


def is_number(cell: str) -> bool:
    """Return whether a cell is a finite number, with either decimal mark."""
    return any(_number(cell, mark) is not None for mark in _NUMBER)


def non_numbers(cells: Iterable[str]) -> list[str]:
    """Return the cells that are no finite numbers."""
    return [*filterfalse(is_number, filterfalse(_PLAIN.fullmatch, cells))]


def _delimiter(text: str) -> str:
    """Guess the delimiter from how many lines contain each candidate. A space is chosen only if no other candidate occurs."""
    lines = [re.sub(r'"[^"]*"', "_", line) for line in re.split(r"[\r\n]+", text, maxsplit=_SAMPLED_LINES)[:_SAMPLED_LINES]]
    split = {delimiter: sum(delimiter in line for line in lines) for delimiter in _DELIMITERS}
    most = max(split.values())
    filled = [line.strip() for line in lines if line.strip()]
    if not most and filled and " " in filled[0] and sum(" " in line for line in filled) > 0.7 * len(filled):
        return " "
    # A comma in a title must not outvote the semicolons between decimal commas.
    return next((delimiter for delimiter, count in split.items() if count > 0.7 * most), ",")


def _split(path: Path, text: str, delimiter: str) -> list[tuple[int, list[str]]]:
    """Parse the text into (line number, cells) pairs, skipping empty rows."""
    if delimiter == " ":
        text = "\n".join(map(str.strip, text.split("\n")))
    if delimiter == "\t" and '"' in text and len({line.count("\t") for line in text.split("\n") if line}) == 1:
        rows = list(enumerate(map(_between_tabs, text.split("\n")), 1))
    else:
        reader = csv.reader(io.StringIO(text, newline=""), delimiter=delimiter, skipinitialspace=True, strict=True)
        try:
            rows = [(reader.line_num, cells) for cells in reader]
        except csv.Error as error:
            raise ConfigurationError(f"{path}, line {reader.line_num}: {error}; check the quotation marks") from error
    stripped = ((line, [plain_text(cell) for cell in cells]) for line, cells in rows)
    return [(line, cells) for line, cells in stripped if any(cells)]


def _between_tabs(line: str) -> list[str]:
    """Split one TSV line into cells. Many TSV files do not quote, so a stray quotation mark is kept as text."""
    cells = (cell.strip() for cell in line.split("\t"))
    return [cell[1:-1].replace('""', '"') if len(cell) > 1 and cell[0] == cell[-1] == '"' else cell for cell in cells]


def _first_row(rows: Sequence[Sequence[str]], expect: Collection[str]) -> int:
    """Return the index of the table's first row, skipping title lines. A row with a column name from ``expect`` wins."""
    sample, wanted = rows[:_SAMPLED_LINES], {column_key(name) for name in expect}
    for index, cells in enumerate(sample):
        if wanted.intersection(map(column_key, cells)):
            return index
    filled = [sum(map(bool, cells)) for cells in sample]
    return next((i for i, cells in enumerate(sample) if 2 * filled[i] > max(filled) or _has_number(cells)), 0)


def _has_number(cells: Iterable[str]) -> bool:
    return any(map(is_number, cells))


def _number(cell: str, mark: str, *, whole: bool = False) -> float | None:
    """Parse a cell as a finite number with the decimal mark ``mark``; None if that fails."""
    cell = cell.replace("\u2212", "-")
    if not _NUMBER[mark].fullmatch(cell):
        return None
    value = float(_SEPARATOR[mark].sub("", cell).replace(mark, "."))
    return value if math.isfinite(value) and (value.is_integer() or not whole) else None


def _votes(cells: Iterable[str], *, whole: bool = False) -> Counter[str]:
    """Count the distinct cells by the decimal marks, ".", "," or ".,", under which they are numbers (integers if ``whole``)."""
    marked = [cell for cell in set(cells) if "." in cell or "," in cell]
    doubtful = marked if whole else [*filterfalse(_PLAIN.fullmatch, marked)]
    votes = Counter("".join([mark for mark in _NUMBER if _number(cell, mark, whole=whole) is not None]) for cell in doubtful)
    votes["."] += len(marked) - len(doubtful)
    return votes


def _proven_mark(votes: Counter[str], margin: int = 0) -> str:
    """Return the decimal mark that leads the `_votes` by more than ``margin``; "" if neither does."""
    lead = votes["."] - votes[","]
    if abs(lead) <= margin:
        return ""
    return "." if lead > 0 else ","


_FORMULA = re.compile(r"\s*[=+\-@]")
_SIGNED_FIGURE = re.compile(r"[+-]\d[\d.,]*(e[+-]\d+)?( ± [\d.,]+(e[+-]\d+)?)?[\d.\s±%]*")


def csv_text(rows: Iterable[Iterable[str]]) -> str:
    """Return the rows as CSV (RFC 4180). Text that looks like a formula gets a leading apostrophe."""
    out = io.StringIO(newline="")
    csv.writer(out).writerows(map(_cell, row) for row in rows)
    return out.getvalue()


def _cell(text: str) -> str:
    text = text.replace("\u202f", " ")
    return f"'{text}" if _FORMULA.match(text) and not _SIGNED_FIGURE.fullmatch(text) else text
