"""Report charts that compare the measured contraction factor, 1 - ||Q(p) - p||^2 / ||p||^2, with what the theory requires."""

from __future__ import annotations

import math
import statistics

from flwr_robustcomp.observers.charts.series import Axis, Chart, Series
from flwr_robustcomp.simulations.report.block import Block, band
from flwr_robustcomp.simulations.report.filtering import filtered
from flwr_robustcomp.simulations.report.section import Run, Section
from flwr_robustcomp.simulations.report.tables import MISSING, Table
from flwr_robustcomp.theory import needed_delta
from flwr_robustcomp.theory.coverage import delta_to_measure

__all__ = ["contraction"]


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
