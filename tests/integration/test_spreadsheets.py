"""CSV files from spreadsheets."""

import re

import numpy as np
import pytest

from flwr_robustcomp._internal import tables
from flwr_robustcomp._internal.tables import read_table
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.simulations.problems.images import images_from_arrays


def table_of(tmp_path, text, encoding="utf-8", **options):
    (path := tmp_path / "sites.csv").write_bytes(text.encode(encoding))
    return read_table(path, **options)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "cp1252"])
@pytest.mark.parametrize(
    "text",
    [
        "site,dose\nZürich,1250.5\nNA,?\n",
        'Site , Dose\rZürich, "1,250.5"\rNA\r',
        "Doses, by site;;\r\n;;\r\nsite;dose;\r\nZürich;1.250,5;\r\n;;\r\nNA;#N/A;\r\n",
        "sep=;\nsite;dose\nZürich;1250,5\nsite;dose\nNA;\n",
        "\tsite\tdose\n\tZürich\t1 250,5\n\tNA\t\n",
    ],
)
def test_every_dialect_gives_the_same_values(tmp_path, text, encoding):
    table = table_of(tmp_path, text, encoding)
    assert (table.texts("site"), table.numbers("dose"), len(table.columns)) == (["Zürich", "NA"], [1250.5, None], 2)


def test_a_file_without_a_header_keeps_its_first_row_and_its_positions(tmp_path):
    table = table_of(tmp_path, "Title\n,7;;;\n1,5;;2;3\n", header=None)
    assert (table.numbers(0), table.numbers("3"), table.lines) == ([0.7, 1.5], [None, 2], [2, 3])


def test_plain_numbers_are_read_as_any_others(tmp_path, monkeypatch):
    words = ["7", "-0", "007", "1.", ".5", "0.250", "1.250", "-12.000", "1.2500", "1234.567", "1.250e3", "1e-7", "2E+99"]
    words += ["1e999", "9" * 400, "1,250", "1,5", "1.250,5", "+3.5", "$4.5", "5%", "1_0", "inf", "?", "unknown", "\u0663.5"]
    rng = np.random.default_rng(0)
    columns = [[words[i] for i in rng.integers(rng.choice([13, len(words)]), size=rng.integers(1, 4))] for _ in range(150)]

    def readings(cells):
        table = table_of(tmp_path, "a;n\n" + "".join(f"x;{cell}\n" for cell in cells))
        yield tables.non_numbers(cells)
        for options in ({}, {"bare": True}, {"whole": True}):
            try:
                yield table.numbers("n", **options)
            except ConfigurationError as error:
                yield str(error)

    quick = [[*readings(cells)] for cells in columns]
    monkeypatch.setattr(tables, "_PLAIN", re.compile("(?!)"))
    assert quick == [[*readings(cells)] for cells in columns]


@pytest.mark.parametrize(("mark", "slip"), [",.", ".,"])
def test_one_slip_does_not_turn_a_column_into_thousands(tmp_path, mark, slip):
    rows = "a;n\n0,5;1,310\n0,25;2,090\n0,75;3,125\n".replace(",", mark)
    assert table_of(tmp_path, rows).numbers("n") == [1.31, 2.09, 3.125]
    with pytest.raises(ConfigurationError, match="line 5"):
        table_of(tmp_path, f"{rows}1;1{slip}31\n").numbers("n")


def test_whole_numbers_settle_the_decimal_mark(tmp_path):
    assert table_of(tmp_path, "a;n\nx;1.250\ny;5.000\n").numbers("n", whole=True) == [1250, 5000]


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("a;n\nx;1.250\n", "line 2.*1.25 or 1250"),
        ("a,n\n\nx,many\n", "line 3.*'many'"),
        ("a,n\nx,1e999\n", "line 2.*'1e999'"),
        ("a,n\nx,1,5\n", "line 2.*at most 2 cells"),
        ('a,n\n"x,1\ny,2\n', "quotation"),
        ("n,n\n1,2\n", "one column 'n'"),
        ("a,n\n", "rows of data"),
        ("", "rows of data"),
        ("PK\3\4\0", "truncated"),
        ("\xd0\xcf\x11\xe0\0", "workbook"),
    ],
)
def test_a_bad_file_gets_its_cause(tmp_path, text, cause):
    with pytest.raises(ConfigurationError, match=cause):
        table_of(tmp_path, text).numbers("n")


ALIKE = ["Unité A", "Unite\u0301 A", "Unité\u00a0A", "Unité\u202fA", "\u3000Unité\u2009A", "\ufeffUni\u00adté A\u200b"]


def test_texts_that_look_alike_are_the_same(tmp_path):
    table = table_of(tmp_path, "the\u00a0ward,n\n" + "".join(f"{text},1\n" for text in ALIKE))
    assert set(table.texts("the ward")) == {"Unité A"}


@pytest.mark.parametrize("dtype", [str, bytes])
def test_labels_that_look_alike_are_one_class(dtype):
    labels = np.array([text if dtype is str else text.encode() for text in [*ALIKE, "Unité B"]])
    pixels = np.zeros((len(labels), 4, 4), np.uint8)
    assert images_from_arrays(pixels, labels, pixels, labels).train.labels.tolist() == [0] * len(ALIKE) + [1]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "cp1252"])
@pytest.mark.parametrize(
    "rows",
    [
        [["node_id", "name"], ["1", "Köln"], ["2", "Bonn"]],
        [["cost", "price"], ["£37,59", "€61,54"], ["£83,96", "€46,22"]],
        [["âge", "°C", "€"], ["97.4", "20.4", "47.4"], ["4.7", "83.8", "91.7"]],
    ],
    ids=["accents", "currencies", "units"],
)
def test_accents_and_symbols_are_read_as_written(tmp_path, rows, encoding):
    table = table_of(tmp_path, "".join(";".join(row) + "\n" for row in rows), encoding)
    assert [table.columns, *table.rows] == rows


@pytest.mark.parametrize(
    ("text", "columns"), [("Node Id\n11\n12\n13\n", ["Node Id"]), ("Node Id\n11 1\n12 2\n13 3\n", ["Node", "Id"])]
)
def test_a_space_separates_columns_only_if_the_rows_have_it_too(tmp_path, text, columns):
    assert table_of(tmp_path, text).columns == columns
