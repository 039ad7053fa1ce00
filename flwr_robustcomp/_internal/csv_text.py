"""Rows of text as CSV that a spreadsheet shows as it is."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Iterable

__all__ = ["csv_text"]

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
