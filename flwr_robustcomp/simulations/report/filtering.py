"""Report charts on filtering and compression: detection, weights, norms and contraction."""

from __future__ import annotations

import math
import statistics
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence

from flwr_robustcomp.observers.charts.fates import (
    Fates,
    Weights,
    fates_of,
    node_labels,
    relative_weights,
    row_labels,
    weights_of,
)
from flwr_robustcomp.observers.charts.series import Axis, Chart, Series, axis_of, norm_series
from flwr_robustcomp.observers.records.record import RoundRecord
from flwr_robustcomp.simulations.report.section import Run, Section, Setting
from flwr_robustcomp.simulations.report.tables import MISSING, Block, Table, band, thinned
from flwr_robustcomp.theory import needed_delta
from flwr_robustcomp.theory.coverage import delta_to_measure

_MOST_NODES = 20
"""The most nodes listed in a report's table of the nodes whose updates a deployment excluded."""


def filtered(record: RoundRecord) -> set[int]:
    """Return the nodes whose updates a round excluded: trimmed by a filter, or rejected by validation."""
    return {*record.get("trimmed", ()), *map(int, record.get("rejected", ()))}


def found(run: Run) -> list[tuple[float, float]]:
    """Return the (precision, recall) of each training round's excluded nodes, taken as a detection of the Byzantine nodes.

    Precision is NaN if no node was excluded. Recall is NaN without attackers. It is also NaN under client sampling, since the
    number of sampled attackers is not recorded.
    """
    scenario = run.cell.scenario
    attackers = scenario.byzantine_partitions
    result = []
    for record in run.records[1:]:
        out = filtered(record)
        hits = len(out & attackers)
        sampled = scenario.sampled or record.get("asked", scenario.nodes) != scenario.nodes
        recall = hits / len(attackers) if attackers and not sampled else math.nan
        result.append((hits / len(out) if out else math.nan, recall))
    return result


def detection(section: Section) -> list[Block[Chart]]:
    """Chart by round the precision and recall with which Byzantine nodes were excluded, for each compressor and attack."""
    blocks = []
    for compressor in section.compressors:
        trimming = [run for run in section.of(compressor=compressor) if _trims(run) and run.cell.scenario.byzantine]
        if not trimming:
            continue
        strategies = list(dict.fromkeys(run.cell.group.strategy for run in trimming))
        by_line: dict[tuple[int, str, str], list[Run]] = {}
        for run in trimming:
            group = run.cell.group
            by_line.setdefault((group.byzantine, group.attack, group.strategy), []).append(run)
        charts, rows = [], []
        for setting in section.settings:
            series = []
            for index, strategy in enumerate(strategies):
                line_runs = by_line.get((*setting, strategy))
                if not line_runs:
                    continue
                pairs = [found(run) for run in line_runs]
                prefix = f"{strategy}: " if len(strategies) > 1 else ""
                for offset, name in enumerate(("precision", "recall")):
                    shares = ([pair[offset] for pair in run] for run in pairs)
                    series.append(band(f"{prefix}{name}", 2 * index + offset, shares))
                halves = [_second_half(run) for run in pairs]
                rows.append([section.name_of(setting), strategy, *(_percent(half[i] for half in halves) for i in (0, 1))])
            if series:
                rounds = Axis("round", 0, max(len(run.records) - 1 for run in trimming))
                title = section.name_of(setting)
                charts.append(Chart(f"found-{compressor}-{title}", title, series, rounds, Axis("share", 0, 1, percent=True)))
        caption = f"{section.title}: Byzantine nodes found with {compressor}, mean over the second half of the rounds"
        table = Table(f"found-{compressor}", caption, ["attack", "defence", "precision", "recall"], rows, labels=2)
        blocks.append(Block(compressor, charts, table, compressor))
    return blocks


def nodes(section: Section) -> list[Block[Fates]]:
    """Chart which nodes' updates were excluded in which round, for each defence, compressor and attack."""
    blocks = []
    for strategy in section.strategies:
        for compressor in section.compressors_of(strategy):
            charts, rows = [], []
            for setting in section.settings:
                runs = section.of(strategy=strategy, compressor=compressor, byzantine=setting[0], attack=setting[1])
                if not runs or not any(map(filtered, runs[0].records)):
                    continue
                title, scenario = section.name_of(setting), runs[0].cell.scenario
                attackers = scenario.byzantine_partitions
                name = f"nodes-{strategy}-{compressor}-{title}"
                charts.append(fates_of(runs[0].records, scenario.nodes, attackers, name=name, title=title))
                rows += most_left_out(runs[0]) if section.deployed else [[title, *_times_left_out(runs[0], attackers)]]
            if charts:
                caption = f"{section.title}: updates left out by {strategy} with {compressor}, one seed"
                header = ["attack", "of Byzantine nodes", "of honest nodes", "honest nodes ever left out"]
                if section.deployed:
                    caption = f"{section.title}: nodes whose updates were left out; `robustcomp watch` judges each"
                    header = ["node", "rounds left out"]
                table = Table(f"nodes-{strategy}-{compressor}", caption, header, rows)
                blocks.append(Block(f"{strategy}, {compressor}", charts, table, compressor))
    return blocks


def most_left_out(run: Run) -> list[list[str]]:
    """Return table rows for the nodes excluded most often: the node's label, and in how many rounds."""
    counts = Counter(node for record in run.records for node in filtered(record))
    labels, rounds = node_labels(run.records), len(run.records) - 1
    return [[labels.get(node, str(node)), f"{count:,} of {rounds:,}"] for node, count in counts.most_common(_MOST_NODES)]


def _times_left_out(run: Run, attackers: Collection[int]) -> list[str]:
    out = [node for record in run.records for node in filtered(record)]
    honest = [node for node in out if node not in attackers]
    return [f"{len(out) - len(honest):,}", f"{len(honest):,}", f"{len(set(honest)):,}"]


def weights(section: Section) -> list[Block[Weights]]:
    """Chart each node's weight by round, on the first seed, for the defences that recorded weights."""
    blocks = []
    for strategy in section.strategies:
        for compressor in section.compressors_of(strategy):
            charts, rows, name = [], [], f"weights-{strategy}-{compressor}"
            for setting in section.settings:
                for run in section.of(strategy=strategy, compressor=compressor, byzantine=setting[0], attack=setting[1])[:1]:
                    title, attackers = section.name_of(setting), run.cell.scenario.byzantine_partitions
                    if chart := weights_of(run.records, attackers, name=f"{name}-{title}", title=title):
                        charts.append(chart)
                        rows += _weight_rows(chart, run)
            if charts:
                caption = f"{section.title}: weights in equal shares, {strategy} with {compressor}, one seed"
                table = Table(name, caption, ["attack", "node", "rounds", "mean weight", "last weight"], rows, labels=2)
                blocks.append(Block(f"{strategy}, {compressor}", charts, table, compressor))
    return blocks


def _weight_rows(chart: Weights, run: Run) -> list[list[str]]:
    by_node = relative_weights(run.records)
    labels = row_labels(run.records, by_node, run.cell.scenario.byzantine_partitions)
    shown = {label: [*by_node[node].values()] for node, label in labels.items() if label in chart.names}
    return [[chart.title, label, f"{len(row):,}", f"{_mean(row):.2f}", f"{row[-1]:.2f}"] for label, row in shown.items()]


def norms(section: Section) -> list[Block[Chart]]:
    """Chart the update norms and the norm threshold by round, on the first seed. Only defences that drop updates appear."""
    blocks = []
    for strategy in section.strategies:
        for compressor in section.compressors_of(strategy):
            strategy_runs = [
                run for run in section.of(strategy=strategy, compressor=compressor) if _trims(run) and _has_norms(run)
            ]
            by_setting: dict[Setting, list[Run]] = {}
            for run in strategy_runs:
                by_setting.setdefault((run.cell.group.byzantine, run.cell.group.attack), []).append(run)
            charts, rows = [], []
            for setting in section.settings:
                runs = by_setting.get(setting)
                if not runs:
                    continue
                title = section.name_of(setting)
                records = [runs[0].records[i + 1] for i in thinned(len(runs[0].records) - 1)]
                series = norm_series(records, {"honest": "honest", "byzantine": "Byzantine"}, threshold_look=2)
                y = axis_of("norm of the update", (v for s in series for v in [*s.mid, *s.low, *s.high]), log=True)
                rounds = Axis("round", 0, max(1, len(runs[0].records) - 1))
                charts.append(Chart(f"norms-{strategy}-{compressor}-{title}", title, series, rounds, y))
                rows += _norm_rows(title, runs[0])
            if charts:
                header = [
                    "attack",
                    "round",
                    "honest: smallest",
                    "median",
                    "largest",
                    "Byzantine: smallest",
                    "median",
                    "largest",
                ]
                seed = strategy_runs[0].cell.scenario.seed
                caption = f"{section.title}: norms of the updates, {strategy} with {compressor}, seed {seed}"
                table = Table(f"norms-{strategy}-{compressor}", caption, [*header, "threshold"], rows, labels=2)
                blocks.append(Block(f"{strategy}, {compressor}", charts, table, compressor))
    return blocks


def _trims(run: Run) -> bool:
    return any(record.get("trimmed") for record in run.records)


def _has_norms(run: Run) -> bool:
    return any(record.get("norms") for record in run.records)


def _second_half(pairs: Sequence[tuple[float, float]]) -> tuple[float, float]:
    late = pairs[len(pairs) // 2 :]
    return _mean(precision for precision, _ in late), _mean(recall for _, recall in late)


def _mean(values: Iterable[float]) -> float:
    known = [value for value in values if not math.isnan(value)]
    return statistics.fmean(known) if known else math.nan


def _percent(values: Iterable[float]) -> str:
    mean = _mean(values)
    return MISSING if math.isnan(mean) else f"{100 * mean:.0f}\u202f%"


def _norm_rows(title: str, run: Run) -> list[list[str]]:
    rounds = len(run.records) - 1
    rows = []
    for t in sorted({1, max(1, rounds // 2), rounds}):
        record = run.records[t]
        values = [v for key in ("honest", "byzantine") for v in record.get("norms", {}).get(key) or [None] * 3]
        rows.append([title, str(t), *(MISSING if v is None else f"{v:.3g}" for v in [*values, record.get("threshold")])])
    return rows


_Read = Callable[[RoundRecord], float | None]


def unlikeness(section: Section) -> list[Block[Chart]]:
    """Chart the heterogeneity of the updates by round, for each defence: a panel per attack, and a line per compressor.

    The measure is the largest eigenvalue of the normalised updates' scatter matrix over the (t+2)-th, for t expected attackers.
    """
    blocks, looks = [], {name: look for look, name in enumerate(section.compressors)}
    for strategy in section.strategies:
        charts, rows = [], []
        for setting in section.settings:
            series = []
            for compressor in section.compressors_of(strategy):
                strategy_runs = section.of(strategy=strategy, compressor=compressor, byzantine=setting[0], attack=setting[1])
                strategy_runs = [run for run in strategy_runs if any(record.get("spread") for record in run.records)]
                if strategy_runs:
                    ratios = ([_ratio(record) for record in run.records[1:]] for run in strategy_runs)
                    series.append(band(compressor, looks[compressor], ratios))
                    rows.append([section.name_of(setting), compressor, *_numbers(strategy_runs), _warned(strategy_runs)])
            if series:
                title, rounds = section.name_of(setting), Axis("round", 0, max(series[0].x))
                y = axis_of("λ₁ / λ₍ₜ₊₂₎", (v for line in series for v in [*line.mid, *line.low, *line.high]), log=True)
                charts.append(Chart(f"spread-{strategy}-{title}", title, series, rounds, y))
        if charts:
            caption = (
                f"{section.title}: how heterogeneous the updates are under {strategy}, mean over the second half of the rounds"
            )
            header = ["attack", "compressor", "ratio, directions", "ratio", "cosines: 5\u202f%", "50\u202f%", "95\u202f%"]
            table = Table(f"spread-{strategy}", caption, [*header, "warnings"], rows, labels=2)
            blocks.append(Block(strategy, charts, table))
    return blocks


def _ratio(record: RoundRecord) -> float | None:
    return (record.get("spread") or {}).get("direction_ratio")


def _plain(record: RoundRecord) -> float | None:
    return (record.get("spread") or {}).get("ratio")


def _cosine(at: int) -> _Read:
    return lambda record: ((record.get("spread") or {}).get("cosines") or [None] * 3)[at]


def _numbers(runs: Sequence[Run]) -> list[str]:
    late = [record for run in runs for record in run.records[1:][(len(run.records) - 1) // 2 :]]
    read: list[_Read] = [_ratio, _plain, *map(_cosine, range(3))]
    return [_shown_mean(entry(record) for record in late) for entry in read]


def _shown_mean(values: Iterable[float | None]) -> str:
    known = [value for value in values if value is not None]
    return f"{statistics.fmean(known):.2g}" if known else MISSING


def _warned(runs: Sequence[Run]) -> str:
    """Count the runs with a warning that an honest minority may be filtered out, as a table cell such as "2 of 3"."""
    count = sum(any(record.get("minority_warning") for record in run.records) for run in runs)
    return f"{count} of {len(runs)}" if count else MISSING


def contraction(section: Section) -> list[Block[Chart]]:
    """Chart the measured contraction factor by round, for each defence: a panel per attack, and a line per compressor.

    A horizontal line marks the factor that Theorem 2 of Ghosh et al. needs for convergence, given the fractions of Byzantine
    and of excluded nodes (in the last round). Compressors that are orthogonal projections need less, and get their own line.
    """
    blocks, looks = [], {name: look for look, name in enumerate(section.compressors)}
    for strategy in section.strategies:
        charts, rows = [], []
        for setting in section.settings:
            series = []
            lines: dict[float, list[str]] = {}
            for compressor in section.compressors_of(strategy):
                runs = section.of(strategy=strategy, compressor=compressor, byzantine=setting[0], attack=setting[1])
                runs = [run for run in runs if any(record.get("delta") is not None for record in run.records)]
                if not runs:
                    continue
                asked = _asked(runs[0])
                line = band(compressor, looks[compressor], ([r.get("delta") for r in run.records[1:]] for run in runs))
                series.append(line)
                if math.isfinite(asked):
                    lines.setdefault(asked, []).append(compressor)
                late = [v for v in line.mid[len(line.mid) // 2 :] if math.isfinite(v)]
                measured = statistics.fmean(late) if late else math.nan
                rows.append([section.name_of(setting), compressor, *map(_text, (measured, runs[0].guaranteed, asked))])
            if series:
                rounds = Axis("round", 0, max(series[0].x))
                x, next_look = series[0].x, len(section.compressors)
                for i, (value, names) in enumerate(lines.items()):
                    label = "Theorem 2 asks" if len(lines) == 1 else f"Theorem 2 asks of {', '.join(names)}"
                    series.append(Series(label, next_look + i, x, [value] * len(x)))
                title = section.name_of(setting)
                charts.append(Chart(f"delta-{strategy}-{title}", title, series, rounds, Axis("δ", 0, 1)))
        if charts:
            caption = f"{section.title}: δ of the kept updates with {strategy}, mean over the second half of the rounds"
            header = ["attack", "compressor", "measured", "guaranteed", "Theorem 2 asks"]
            blocks.append(Block(strategy, charts, Table(f"delta-{strategy}", caption, header, rows, labels=2)))
    return blocks


def _asked(run: Run) -> float:
    """Return the contraction factor that a run's compressor needs for convergence, by Theorem 2 of Ghosh et al.

    The result is inf if no factor suffices, and NaN if the theorem does not apply to the run.
    """
    scenario = run.cell.scenario
    alpha, beta = scenario.byzantine / scenario.nodes, len(filtered(run.records[-1])) / scenario.asked
    if not alpha <= beta < 0.5:  # the theorems trim at least the Byzantine share
        return math.nan
    if scenario.error_feedback == "auto":  # the record does not say which theorem applies
        return math.nan
    if run.projects is None:
        needed = needed_delta(alpha, beta)
    else:
        needed = delta_to_measure(alpha, beta, projects=run.projects, error_feedback=scenario.error_feedback)
    return needed if needed < 1 else math.inf


def _text(value: float | None) -> str:
    if value is None or math.isnan(value):
        return MISSING
    return "more than any" if math.isinf(value) else f"{value:.2g}"
