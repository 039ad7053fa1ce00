"""The main table has what a paper prints."""

import re
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from flwr_robustcomp.simulations.report import PAPER_FOLDER, report_for_paper
from flwr_robustcomp.simulations.report.curves import sweeps
from flwr_robustcomp.simulations.report.export import remove_outdated
from flwr_robustcomp.simulations.report.heatmap import heat_map
from flwr_robustcomp.simulations.report.section import Study
from flwr_robustcomp.simulations.report.verdicts import judge
from tests.simulations.report.sections import section_of

FINALS = {
    **{("a", "none"): 0.9, ("a", "gaussian-noise"): 0.1, ("a", "sign-flip"): 0.88},
    **{("b", "none"): 0.9001, ("b", "gaussian-noise"): 0.87, ("b", "sign-flip"): 0.86},
    **{("c", "none"): 0.8, ("c", "gaussian-noise"): 0.89},
}


def table_of(finals, **options):
    section = section_of(finals, wobble=0.01, **options)
    return heat_map(section, judge(section)).table


def test_it_has_means_deviations_and_the_worst_attack_of_each_complete_row():
    table = table_of(FINALS)
    assert [row[2:] for row in table.rows] == [
        ["90.0 ± 1.3", "10.0 ± 0.1 *", "88.0 ± 1.2", "10.0 ± 0.1 *", "gaussian-noise"],
        ["90.0 ± 1.3", "87.0 ± 1.2", "86.0 ± 1.2", "86.0 ± 1.2", "sign-flip"],
        ["80.0 ± 1.1", "89.0 ± 1.3", "missing", "\N{EN DASH}", "\N{EN DASH}"],
    ]
    assert table.bold == {(0, 2), (1, 2), (2, 3), (0, 4), (1, 5)}
    assert r"a & l1-sign & \textbf{90.0 $\pm$ 1.3} & 10.0 $\pm$ 0.1\rlap{$^{*}$} &" in table.latex()


@pytest.mark.parametrize("scale", [1e-6, 0.1, 1, 1000])
def test_errors_have_the_same_decimals_throughout_and_the_lowest_is_bold(scale):
    table = table_of({key: scale * value for key, value in FINALS.items()}, metric="error")
    figures = [figure for row in table.rows for cell in row[2:] for figure in re.findall(r"\d[\d,]*(\.\d+)?(e)?[-+\d]*", cell)]
    assert len(figures) == 20 and len({(len(decimals), exponent) for decimals, exponent in figures}) == 1
    assert {(2, 2), (0, 3), (1, 4)} <= table.bold and (2, 3) not in table.bold


def test_a_backdoor_has_a_column_for_its_success_and_spoils_the_best_result():
    section = section_of(FINALS)
    for run in section.of(attack="sign-flip"):
        run.records[-1]["backdoor"] = 0.9 if run.cell.group.strategy == "a" else 0.02 * run.cell.scenario.seed
    table = heat_map(section, judge(section)).table
    assert [row[5] for row in table.rows] == ["90.0 ± 0.0", "1.0 ± 1.4", "\N{EN DASH}"]
    assert {row for row, column in table.bold if column == 4} == {1}


def test_a_sweep_has_the_best_of_each_attack_in_bold_unless_the_attack_never_happened():
    points = [replace(section_of(FINALS), suite="t", swept={"nodes": n}, configuration={"title": "T"}) for n in (10, 20)]
    for run in points[1].of(attack="sign-flip"):
        run.records[-1]["unattacked"] = True
    table = sweeps(Study(Path(), points, []))[0].blocks[0].table
    bold = sorted((table.rows[row][0], table.rows[row][1][0], table.header[column]) for row, column in table.bold)
    assert [entry for entry in bold if entry[0] != "no attack"] == [
        ("gaussian-noise", "c", "10"),
        ("gaussian-noise", "c", "20"),
        ("sign-flip", "a", "10"),
    ]


@pytest.mark.slow
def test_runs_of_earlier_settings_stay_out_of_the_folder(folder, tmp_path):
    copy = shutil.copytree(folder, tmp_path / "copy")
    for path in (copy / "runs.jsonl", *copy.glob("*.json")):  # no suite has these runs any longer
        path.unlink()
    shutil.rmtree(copy / PAPER_FOLDER, ignore_errors=True)
    report_for_paper(copy)
    assert [path.name for path in (copy / PAPER_FOLDER).glob("[!.]*")] == ["runs.csv"]


@pytest.mark.slow
def test_the_folder_has_only_the_present_results_and_the_users_own_files(folder, tmp_path):
    target = shutil.copytree(folder, tmp_path / "copy") / PAPER_FOLDER
    target.mkdir()
    for name in ("squares-rounds-l1-sign-dropped.pdf", "squares-edited.tex"):
        (target / name).touch()
    remove_outdated(target, [target / "squares-rounds-l1-sign-dropped.pdf"])
    assert report_for_paper(target.parent).is_file()
    assert {path.name for path in target.iterdir() if not path.name.startswith(("digits-", "."))} == {
        *("squares-edited.tex", "runs.csv", "squares-heat-map.csv", "squares-heat-map.tex", "squares-heat-map.pdf"),
        *("squares-rounds-l1-sign-no-attack.pdf", "squares-rounds-l1-sign-gaussian-noise.pdf"),
    }
    assert r"\label{tab:squares-heat-map}" in (target / "squares-heat-map.tex").read_text(encoding="utf-8")
