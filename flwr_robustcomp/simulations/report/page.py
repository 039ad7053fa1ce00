"""The page: one HTML file with its styles, charts and script inside, which asks nothing of the network."""

from __future__ import annotations

import itertools
import json
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from flwr_robustcomp.charts import specs as charts
from flwr_robustcomp.charts.library import library
from flwr_robustcomp.charts.palette import look, style_sheet
from flwr_robustcomp.errors import ConfigurationError, printable
from flwr_robustcomp.simulations.report.block import Block
from flwr_robustcomp.simulations.report.cards import Card, cards
from flwr_robustcomp.simulations.report.contraction import contraction
from flwr_robustcomp.simulations.report.curves import against_bytes, against_rounds
from flwr_robustcomp.simulations.report.details import details
from flwr_robustcomp.simulations.report.differences import Pair
from flwr_robustcomp.simulations.report.expense import expense
from flwr_robustcomp.simulations.report.filtering import detection, nodes, norms
from flwr_robustcomp.simulations.report.heatmap import HeatMap, heat_map
from flwr_robustcomp.simulations.report.section import Section, Study
from flwr_robustcomp.simulations.report.tables import Table
from flwr_robustcomp.simulations.report.topics import TOPICS
from flwr_robustcomp.simulations.report.trial import verdict_of
from flwr_robustcomp.simulations.report.unlikeness import unlikeness
from flwr_robustcomp.simulations.report.verdicts import (
    ACCURACY_MARGIN,
    APP_MARGIN,
    BACKDOOR_LIMIT,
    ERROR_SHARE,
    Verdicts,
    judge,
)
from flwr_robustcomp.simulations.report.words import incomparable, join, summary

if TYPE_CHECKING:
    from jinja2 import Environment

__all__ = ["Chapter", "chapters", "left_out", "render_page", "render_pairs"]

_NAMED = 5
"""Lines that cannot be read and are named: a damaged file may have millions."""

STILLS = 8
"""Panels of each topic that are also drawn for readers without scripts; the tables tell them the rest."""


@dataclass(frozen=True)
class Chapter:
    """Everything that is said about one comparison.

    Attributes
    ----------
    section : Section
        What it is about.
    words : sequence of str
        The summary.
    verdicts : Verdicts
        Who withstands what.
    cards : sequence of Card
        The findings that stand on top.
    heat : HeatMap
        Defences and attacks.
    blocks : mapping of str to sequence of Block
        Panels by topic (see `TOPICS`).
    cost : Table or None
        Time and memory, where noted.
    """

    section: Section
    words: Sequence[str]
    verdicts: Verdicts
    cards: Sequence[Card]
    heat: HeatMap
    blocks: Mapping[str, Sequence[Block[charts.Panel]]]
    cost: Table | None

    @property
    def tables(self) -> list[Table]:
        """Every table, for exports."""
        own = [block.table for blocks in self.blocks.values() for block in blocks]
        return [self.heat.table, *own, *([self.cost] if self.cost else [])]

    @property
    def details(self) -> list[dict[str, Any]]:
        """What a click on each cell shows."""
        return details(self.section, self.heat, self.blocks)

    @property
    def incomparable(self) -> str | None:
        """Why nothing is said about who withstands what; None where it is."""
        return None if self.verdicts.comparable else incomparable(self.section)

    @property
    def backdoor_rule(self) -> str:
        """How backdoors are judged; empty where the comparison has none."""
        rule = f" Or a backdoor succeeds on more than {100 * BACKDOOR_LIMIT:.0f}\u202f% of the marked images."
        return rule if self.verdicts.backdoors else ""

    @property
    def margin(self) -> tuple[str, str]:
        """What it takes to withstand an attack, and to be beaten, in words that end before what is compared with."""
        if self.section.app_metric:
            return f"Ends at most {APP_MARGIN:.0%} worse than", f"Ends more than {APP_MARGIN:.0%} worse than"
        if self.section.better == "higher":
            points = f"{100 * ACCURACY_MARGIN:.0f} points of accuracy"
            return f"Ends at most {points} below", f"Ends more than {points} below"
        share = f"{100 * ERROR_SHARE:.0f}\u202f% of the orders of magnitude of"
        return f"Gains at least {share}", f"Gains less than {share}"


def chapters(study: Study) -> list[Chapter]:
    """Return a chapter for each comparison of a study."""
    found = []
    for section in study.sections:
        verdicts = judge(section)
        blocks: dict[str, Sequence[Block[charts.Panel]]] = {
            "rounds": against_rounds(section),
            "bytes": against_bytes(section),
            "found": detection(section),
            "nodes": nodes(section),
            "norms": norms(section),
            "spread": unlikeness(section),
            "delta": contraction(section),
        }
        words, heat = summary(section, verdicts), heat_map(section, verdicts)
        found.append(Chapter(section, words, verdicts, cards(section, verdicts), heat, blocks, expense(section)))
    return found


def render_page(study: Study, parts: Sequence[Chapter]) -> str:
    """Return the report of one folder as HTML.

    Raises
    ------
    ConfigurationError
        If a library that comes with the extra ``simulation`` is not installed.
    """
    filters = {
        "compressor": dict.fromkeys(name for part in parts for name in part.section.compressors),
        "attack": dict.fromkeys(name for part in parts for name in part.heat.columns),
    }
    start = study.starts[-1] if study.starts else None
    return (
        _environment()
        .get_template("page.html")
        .render(
            title=join(part.section.title for part in parts),
            study=study,
            trial=verdict_of(study),
            skipped=left_out(study),
            chapters=parts,
            start=start,
            filters=filters,
            topics=TOPICS,
            marks={"weak": "▽", "beaten": "✗"},
        )
    )


def render_pairs(found: Sequence[Pair], names: tuple[str, str]) -> str:
    """Return two folders side by side as HTML; raises as `render_page` does."""
    rows = [row for pair in found for row in pair.rows]
    filters = {name: dict.fromkeys(getattr(row, name) for row in rows) for name in ("compressor", "attack")}
    classes = {"better": "holds", "worse": "beaten", "alike": "none"}
    title = f"{names[0]} and {names[1]}"
    return (
        _environment()
        .get_template("pairs.html")
        .render(title=title, pairs=found, names=names, filters=filters, classes=classes)
    )


def _environment() -> Environment:
    """Return what makes pages of templates; names in records are text to it."""
    try:
        from jinja2 import Environment, PackageLoader, StrictUndefined  # noqa: PLC0415 (an extra)
    except ImportError as error:
        raise ConfigurationError("jinja2 is not installed: pip install jinja2") from error
    environment = Environment(
        loader=PackageLoader("flwr_robustcomp.simulations.report"),
        autoescape=True,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    environment.policies["json.dumps_kwargs"] = {"separators": (",", ":"), "ensure_ascii": False, "allow_nan": False}
    environment.filters["printable"] = printable
    environment.globals |= {
        "as_json": _as_json,
        "config": charts.CONFIG,
        "library": library(),
        "look": look,
        "palette": style_sheet(),
        "specification": charts.specification,
        "still": _still(),
        "stills": STILLS,
    }
    return environment


def _still() -> Callable[[charts.Panel], str]:
    """Return what draws a panel for readers without scripts; what clips a drawing needs a name that is unique on the page."""
    numbers = itertools.count(1)

    def draw(panel: charts.Panel) -> str:
        return re.sub(r'((?:id="|url\(#))clip', rf"\g<1>still{next(numbers)}-", charts.drawing(charts.specification(panel)))

    return draw


def left_out(study: Study) -> list[str]:
    """Say how much of the folder's files is no record, and what the first of it is; nothing where all is."""
    count = len(study.skipped)
    if not count:
        return []
    more = f" The first {_NAMED}:" if count > _NAMED else ""
    head = f"{count:,} {'line' if count == 1 else 'lines'} of the record cannot be read, and nothing counts them.{more}"
    return [head, *(f"{line}." for line in study.skipped[:_NAMED])]


def _as_json(value: Any) -> str:
    return json.dumps(value, indent=2, ensure_ascii=False, default=str)
