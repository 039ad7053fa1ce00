"""The HTML report: one file that embeds its styles, charts and script, and works offline."""

from __future__ import annotations

import itertools
import json
import re
import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any

from flwr_robustcomp.errors import ConfigurationError, printable
from flwr_robustcomp.observers.charts import specs as charts
from flwr_robustcomp.observers.charts.canvas import can_draw, library, look, style_sheet
from flwr_robustcomp.observers.records.round_record import COLUMNS, finding_rows
from flwr_robustcomp.simulations.report.curves import against_bytes, against_rounds, against_time, loss_by_round, sweeps
from flwr_robustcomp.simulations.report.differences import Pair
from flwr_robustcomp.simulations.report.estimate import Estimate, legend, quantity, tabulated
from flwr_robustcomp.simulations.report.filtering import contraction, detection, nodes, norms, unlikeness, weights
from flwr_robustcomp.simulations.report.heatmap import HeatMap, details, heat_map
from flwr_robustcomp.simulations.report.section import Run, Section, Study
from flwr_robustcomp.simulations.report.sites import worst_sites
from flwr_robustcomp.simulations.report.tables import MISSING, Block, Table
from flwr_robustcomp.simulations.report.trial import Verdict
from flwr_robustcomp.simulations.report.trial_results import PROBES, REPEATS, SUITE
from flwr_robustcomp.simulations.report.verdicts import (
    ACCURACY_MARGIN,
    APP_MARGIN,
    BACKDOOR_LIMIT,
    ERROR_SHARE,
    Defence,
    Verdicts,
    judge,
)
from flwr_robustcomp.simulations.report.words import Card, cards, incomparable, join, name_of, summary

if TYPE_CHECKING:
    from jinja2 import Environment


_MOST_ROWS = 100


def findings_table(section: Section) -> Table | None:
    """Return each run's first alarm and each node's latest finding; None if there are none. Runs share the rows evenly."""
    by_run = []
    for run in section.runs:
        alarms = [record for record in run.records if record.get("alarm")][:1]
        rows = [_alarm_row(record["round"], record["alarm"]) for record in alarms]
        if rows := rows + finding_rows(run.records):
            by_run.append([[_name(section, run), *row] for row in rows])
    if not by_run:
        return None
    shown = [row for rows in by_run[:_MOST_ROWS] for row in rows[: max(1, _MOST_ROWS // len(by_run))]]
    total, first = sum(map(len, by_run)), int(len(section.runs) == 1)
    caption = f"Broken and unusual nodes, {section.title}" + f" ({len(shown)} of {total})" * (len(shown) < total)
    return Table("findings", caption, ["run", *COLUMNS][first:], [row[first:] for row in shown], labels=2 - first)


def _alarm_row(round_: int, alarm: str) -> list[str]:
    seen, _, advice = printable(alarm, 4000).partition(". ")
    return ["", f"ALARM in round {round_}", seen, "", advice]


def _name(section: Section, run: Run) -> str:
    """Name a run by its defence and attack, and by its compressor and seed where the section has several."""
    group = run.cell.group
    name = f"{name_of(section, Defence(group.compressor, group.strategy))}, {section.name_of((group.byzantine, group.attack))}"
    return f"{name}, seed {run.cell.scenario.seed}" if len(section.of(**asdict(group))) > 1 else name


def worst_attacks(section: Section, verdicts: Verdicts) -> Table | None:
    """Return each defence's worst final result and its cause, the best defence first; None unless two attacks were planned.

    A backdoor spares the metric, so the most successful one has a column of its own.
    """
    attacks = verdicts.attacks
    if len(attacks) < 2 or not (worst := verdicts.worst(attacks)):
        return None
    backdoors = dict(
        sorted((key for key in verdicts.backdoors if verdicts.counts(*key)), key=lambda key: verdicts.backdoors[key].mean)
    )

    def backdoor(defence: Defence) -> str:
        if (setting := backdoors.get(defence)) is None:
            return MISSING
        return f"{100 * verdicts.backdoors[defence, setting].mean:.0f}\u202f% ({section.name_of(setting)})"

    rows: list[list[str | Estimate]] = [
        [
            name_of(section, defence),
            section.name_of(setting),
            verdicts.finals[defence, setting],
            verdicts.clean(defence) or MISSING,
            *[backdoor(defence)] * bool(backdoors),
        ]
        for defence, setting in worst.items()
    ]
    header = ["defence", "worst attack", section.metric, "without attack"] + ["highest backdoor success"] * bool(backdoors)
    caption = f"The worst attack on each defence: final {legend(section.metric, verdicts.finals.values())}"
    return Table("worst-attacks", caption, header, tabulated(rows), labels=2)


@dataclass(frozen=True)
class Topic:
    """A group of charts in the report, with its heading and an explanation (``words``).

    ``key`` identifies it in links and files. ``short`` appears in the table of contents, and ``title`` above the charts,
    with ``{metric}`` filled in.
    """

    key: str
    short: str
    title: str
    words: str


TOPICS = (
    Topic(
        "rounds",
        "Against rounds",
        "{metric} against rounds",
        "Lines are means over the seeds; bands reach from the smallest to the largest. "
        "Ctrl and the wheel zoom, dragging moves, a double click goes back.",
    ),
    Topic("loss", "Loss", "Loss against rounds", "The same runs as above, by their loss."),
    Topic(
        "backdoor",
        "Backdoor",
        "Backdoor success against rounds",
        "The share of the marked test images of other classes, or of the held-out edge cases, "
        "that the model puts into the attackers' class.",
    ),
    Topic(
        "time",
        "Against time",
        "{metric} against time",
        "The clock is virtual: nodes take the time that the scenario gives them for training and for their links.",
    ),
    Topic(
        "bytes",
        "Against bytes",
        "{metric} against bytes",
        "Where each defence ended, and what all nodes sent and received for it. The dashed line joins the best ones: "
        "every other mark has one that is as good for fewer bytes.",
    ),
    Topic(
        "found",
        "Who was found",
        "How well Byzantine nodes were found",
        "Precision is the share of Byzantine nodes among those that a defence trimmed or rejected. Recall is the share of "
        "the Byzantine nodes that it trimmed or rejected. Who trims more nodes than lie cannot reach full precision.",
    ),
    Topic(
        "nodes",
        "Node by node",
        "Who was left out, node by node",
        "Of one seed. Each row is a node. Grey rounds are those in which its update was kept, or in which it was not asked.",
    ),
    Topic(
        "weights",
        "Weights",
        "Each node's weight",
        "Of one seed, after clipping. 1 is an equal share of the round, and grey means that no weight was recorded. Weights "
        "follow the nodes' sizes, and the server's clean examples take weight from the nodes that harm them.",
    ),
    Topic(
        "norms",
        "Norms",
        "Norms and threshold",
        "Of one seed: the medians of the honest and of the Byzantine nodes, in bands from the smallest to the largest. "
        "The threshold is the largest norm that was kept.",
    ),
    Topic(
        "spread",
        "Heterogeneity",
        "How heterogeneous the updates are",
        "λ₁ / λ₍ₜ₊₂₎ of the scatter of the updates' directions, as the filters see it. The filter on directions acts where it "
        "is above its slack, 3 by default. Above it without attackers, honest nodes are non-IID. The cosines are of all pairs.",
    ),
    Topic(
        "delta",
        "Contraction",
        "Measured contraction",
        "δ = 1 - ‖Q(p) - p‖² / ‖p‖², the median over the kept updates of a round; 1 loses nothing. A dash stands where "
        "there is no guarantee, or where the theorem does not apply.",
    ),
)
"""The report's groups of charts, in order. Each appears if the comparison recorded its data."""


def expense(section: Section) -> Table | None:
    """Tabulate time and memory by defence and compressor, over all attacks and seeds; None if none were recorded."""
    rows = []
    for compressor in section.compressors:
        for strategy in section.strategies_of(compressor):
            runs = [run for run in section.of(strategy=strategy, compressor=compressor) if run.cost]
            if not runs:
                continue
            laps, totals, peaks = (_known(runs, key) for key in ("seconds_per_round", "seconds", "peak_memory"))
            rows.append(
                [
                    strategy,
                    compressor,
                    str(len(runs)),
                    quantity(1e3 * statistics.median(laps), None) if laps else MISSING,
                    quantity(statistics.fmean(totals), None) if totals else MISSING,
                    f"{max(peaks) / 2**20:,.0f}" if peaks else MISSING,
                ]
            )
    if not rows:
        return None
    caption = f"{section.title}: time and memory on the machine that ran it; {_together(section.runs)}"
    header = ["defence", "compressor", "runs", "median ms per round", "mean seconds per run", "peak MiB of the process"]
    return Table("cost", caption, header, rows, labels=2)


def _together(runs: Sequence[Run]) -> str:
    """Return a phrase with the number of runs and the sum of their durations."""
    seconds = _known(runs, "seconds")
    total = sum(seconds)
    took = f"{total / 60:,.1f} minutes" if total >= 60 else f"{total:.2g} s"
    return f"{len(seconds)} run{'s' * (len(seconds) != 1)} took {took}, one after the other"


def _known(runs: Sequence[Run], key: str) -> list[float]:
    return [float(run.cost[key]) for run in runs if run.cost.get(key) is not None]


_NAMED = 5
"""The most invalid lines of the record files that a report lists; a damaged file may have millions."""

STILLS = 8
"""The number of charts per report topic that are also embedded as static SVG, for readers without JavaScript."""


@dataclass(frozen=True)
class Chapter:
    """The report's content for one comparison of defences under attacks.

    ``words`` is the text summary. ``blocks`` holds the charts by topic, such as "rounds" or "norms". ``cost`` is the table of
    time and memory; None if they were not recorded.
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
        """All tables in the report on this comparison, for export to CSV or LaTeX."""
        block_tables = [block.table for blocks in self.blocks.values() for block in blocks]
        return list(filter(None, [self.heat.table, self.worst, self.sites, self.findings, *block_tables, self.cost]))

    @property
    def findings(self) -> Table | None:
        """The nodes that looked broken or unusual to the server, if any did."""
        return findings_table(self.section)

    @property
    def worst(self) -> Table | None:
        """The worst attack on each defence, if there are several attacks."""
        return worst_attacks(self.section, self.verdicts)

    @cached_property
    def sites(self) -> Table | None:
        """The worst site of each defence, if an app's nodes evaluated. A trial's verdict has its own table, of all seeds."""
        return worst_sites(self.section) if self.verdicts.trial is None else None

    @property
    def details(self) -> list[dict[str, Any]]:
        """The data of the dialog that opens for each heat-map cell."""
        return details(self.section, self.heat, self.blocks)

    @property
    def incomparable(self) -> str | None:
        """A notice that the defences cannot be graded for lack of an unattacked result; None if such a result exists."""
        return None if self.verdicts.comparable else incomparable(self.section)

    @property
    def legend(self) -> tuple[str, str, str]:
        """The legend texts for the heat map's three colours: the defence holds, is weak, or is beaten by the attack."""
        if self.verdicts.trial is not None:
            return (
                "Keeps the quality or, under attack, ends near your unattacked app: as above, over all metrics and seeds.",
                "Does not, and falls short without attack too.",
                "Does not, because of the attack.",
            )
        if self.verdicts.relative:
            near, far = f"Ends at most {APP_MARGIN:.0%} worse than", f"Ends more than {APP_MARGIN:.0%} worse than"
        elif self.section.better == "higher":
            points = f"{100 * ACCURACY_MARGIN:.0f} points of accuracy"
            near, far = f"Ends at most {points} below", f"Ends more than {points} below"
        else:
            share = f"{100 * ERROR_SHARE:.0f}\u202f% of the orders of magnitude of"
            near, far = f"Gains at least {share}", f"Gains less than {share}"
        beaten = f"{far} its own result without attack, and no seed does as well as there."
        if self.verdicts.backdoors:
            beaten += f" Or a backdoor succeeds on more than {100 * BACKDOOR_LIMIT:.0f}\u202f% of the marked images."
        return f"{near} the best result without attack.", "Further from that, or collapsed, but not clearly beaten.", beaten


def chapters(study: Study, trial: Verdict | None) -> list[Chapter]:
    """Return the report's content for each comparison in a folder of records.

    If `robustcomp trial` wrote the folder, ``trial`` is that command's outcome. Its grades then colour the heat map, and the
    usual text summary and summary cards are left out.
    """
    chapters = []
    for section in study.sections:
        if trial and section.name == PROBES:  # the verdict has all that they show
            continue
        grades = trial.grades if trial and section.name in (SUITE, REPEATS) else None
        verdicts = judge(section, grades)
        blocks: dict[str, Sequence[Block[charts.Panel]]] = {
            "rounds": against_rounds(section),
            "loss": loss_by_round(section),
            "backdoor": against_rounds(section.by("backdoor"), "backdoor"),
            "time": against_time(section),
            "bytes": against_bytes(section),
            "found": detection(section),
            "nodes": nodes(section),
            "weights": weights(section),
            "norms": norms(section),
            "spread": unlikeness(section),
            "delta": contraction(section),
        }
        words, findings = (summary(section, verdicts), cards(section, verdicts)) if grades is None else ([], [])
        chapters.append(Chapter(section, words, verdicts, findings, heat_map(section, verdicts), blocks, expense(section)))
    return chapters


def render_page(study: Study, parts: Sequence[Chapter], trial: Verdict | None) -> str:
    """Return a folder's report as HTML. Raises `ConfigurationError` if the extra ``simulation`` is not installed."""
    filters = {
        "compressor": dict.fromkeys(name for part in parts for name in part.section.compressors),
        "attack": dict.fromkeys(name for part in parts for name in part.heat.columns),
    }
    titled = [part.section for part in parts if not (trial and part.section.name == REPEATS)]
    return (
        _environment()
        .get_template("page.html")
        .render(
            title=join(dict.fromkeys(section.configuration.get("title", section.title) for section in titled)),
            sweeps=sweeps(study),
            study=study,
            trial=trial,
            skipped=left_out(study),
            chapters=parts,
            start=study.starts[-1] if study.starts else None,
            filters=filters,
            topics=TOPICS,
            marks={"weak": "▽", "beaten": "✗"},
        )
    )


def render_pairs(found: Sequence[Pair], names: tuple[str, str]) -> str:
    """Return the HTML page that compares two result folders, labelled ``names``; ``found`` holds their matched comparisons.

    Raises `ConfigurationError` if the ``simulation`` extra is not installed.
    """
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
    """Return the Jinja environment for the page templates. It escapes names that come from records."""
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
        optimized=False,  # each template is compiled for one page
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
        "stills": STILLS if can_draw() else 0,
    }
    return environment


def _still() -> Callable[[charts.Panel], str]:
    """Return a function that renders a chart as static SVG, with clip-path ids that are unique on the page."""
    numbers = itertools.count(1)

    def draw(panel: charts.Panel) -> str:
        return re.sub(r'((?:id="|url\(#))clip', rf"\g<1>still{next(numbers)}-", charts.drawing(charts.specification(panel)))

    return draw


def left_out(study: Study) -> list[str]:
    """Return a notice that counts the folder's unreadable lines and lists the first few; empty if there are none."""
    count = len(study.skipped)
    if not count:
        return []
    more = f" The first {_NAMED}:" if count > _NAMED else ""
    head = f"{count:,} {'line' if count == 1 else 'lines'} of the record cannot be read, and nothing counts them.{more}"
    return [head, *(f"{line}." for line in study.skipped[:_NAMED])]


def _as_json(value: Any) -> str:
    return json.dumps(value, indent=2, ensure_ascii=False, default=str)
