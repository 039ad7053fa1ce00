"""Readable output on streams that lack a character. Windows redirects output in a legacy code page, such as cp1252."""

from __future__ import annotations

import codecs
import io
import sys
import unicodedata

__all__ = ["substitute_missing_characters"]

_HANDLER = "robustcomp.substitute"
_SUBSTITUTES = {
    "\N{DAGGER}": "!",
    "\N{PLUS-MINUS SIGN}": "+/-",
    "\N{MULTIPLICATION SIGN}": "x",
    "\N{EN DASH}": "-",
    "\N{MIDDLE DOT}": "-",
    "\N{LESS-THAN OR EQUAL TO}": "<=",
    "\N{GREATER-THAN OR EQUAL TO}": ">=",
    "\N{HORIZONTAL ELLIPSIS}": "...",
}


def substitute_missing_characters() -> None:
    """Make stdout and stderr write ASCII for the symbols that they cannot encode, and escape any other such character."""
    codecs.register_error(_HANDLER, _substitute)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors=_HANDLER)


def _substitute(error: UnicodeError) -> tuple[str, int]:
    if not isinstance(error, UnicodeEncodeError):
        raise error
    return "".join(map(_in_ascii, error.object[error.start : error.end])), error.end


def _in_ascii(character: str) -> str:
    if unicodedata.category(character) == "Zs":
        return " "
    if unicodedata.name(character, "").startswith("BOX DRAWINGS"):  # the trees of a strategy's summary
        return "-"
    return _SUBSTITUTES.get(character, ascii(character)[1:-1])
