"""The fenced code blocks of the manual, read by a Markdown parser."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path

from markdown_it import MarkdownIt

ROOT = Path(__file__).parents[2]
_PATTERNS = ("README.md", "CONTRIBUTING.md", "benchmarks/*.md", "docs/**/*.md")
PAGES = sorted(page.relative_to(ROOT).as_posix() for pattern in _PATTERNS for page in ROOT.glob(pattern))


@dataclass(frozen=True)
class Block:
    """A block, where it stands, and the name of the file that its first line asks for, ``# name.py``, if it does."""

    page: str
    line: int
    language: str
    text: str

    @property
    def file(self) -> str | None:
        found = re.match(r"# ([a-z_]+\.(?:py|toml))\n", self.text)
        return found[1] if found else None

    def __str__(self) -> str:
        return f"{self.page}:{self.line}"


def blocks_of(page: str) -> list[Block]:
    """Return the fenced blocks of a page in order; the line is that of the block's first line of code."""
    tokens = MarkdownIt().parse((ROOT / page).read_text(encoding="utf-8"))
    return [Block(page, token.map[0] + 2, token.info.strip(), token.content) for token in tokens if token.type == "fence"]
