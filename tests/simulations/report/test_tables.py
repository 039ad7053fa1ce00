from __future__ import annotations

import csv
import io
from types import SimpleNamespace

from hypothesis import given
from hypothesis import strategies as st

from flwr_robustcomp.simulations.report.export import export_tables
from flwr_robustcomp.simulations.report.tables import Table

TEXT = st.text(st.characters(codec="utf-8", exclude_characters="\r\u202f\x00=+-@"), max_size=12)


@given(st.lists(st.lists(TEXT, min_size=3, max_size=3), max_size=4))
def test_csv_comes_back(rows: list[list[str]]) -> None:
    text = Table("t", "caption", ["a", "b,\n", '"c"'], rows).csv()
    assert list(csv.reader(io.StringIO(text, newline=""))) == [["a", "b,\n", '"c"'], *rows]


def test_csv_holds_no_formula_and_keeps_signed_figures() -> None:
    formulas, figures = (
        ["=1+1", "+ momentum", "-1+2", "@SUM(A1)", "\t=A1"],
        ["-0.5", "+3 %", "-1.2e-05", "-1.2e-05 ± 3.0e-06", "-1 ± 2"],
    )
    quoted = [f"'{cell}" for cell in formulas]
    text = Table("t", "caption", formulas, [formulas, figures]).csv()
    assert list(csv.reader(io.StringIO(text))) == [quoted, quoted, figures]


def test_suites_with_names_outside_ascii_keep_their_own_files(tmp_path) -> None:
    names = ["基线", "攻击"]
    chapters = [
        SimpleNamespace(section=SimpleNamespace(name=name, swept={}), tables=[Table("t", "", [name], [])]) for name in names
    ]
    assert [path.read_text(encoding="utf-8").strip() for path in export_tables(chapters, tmp_path, "csv")] == names


def test_latex_takes_any_label() -> None:
    row = Table("t", "caption", ["a"], [["[12] a<b|λΩ\n\n\x1b"]]).latex().splitlines()[9]
    assert row == r"{[}12] a\textless{}b\textbar{}$\lambda$$\Omega$ \textbackslash{}x1b \\"


def test_latex_is_escaped_and_complete() -> None:
    table = Table("heat map", "50 % of a_b & c", ["defence", "x^2"], [["{ours}", "92 ± 2\u202f%"], ["\\", "\N{EN DASH}"]])
    lines = table.latex().splitlines()
    assert lines[2] == r"\caption{50 \% of a\_b \& c}"
    assert lines[3] == r"\label{tab:heat-map}"
    assert lines[5] == r"\begin{tabular}{lr}"
    assert lines[7] == r"defence & x\textasciicircum{}2 \\"
    assert lines[9] == r"\{ours\} & 92 $\pm$ 2\,\% \\"
    assert lines[10] == r"\textbackslash{} & -- \\"
    opened = [line for line in lines if line.startswith(r"\begin")]
    closed = [line for line in lines if line.startswith(r"\end")]
    assert [line.split("}")[0][7:] for line in opened] == [line.split("}")[0][5:] for line in reversed(closed)]
