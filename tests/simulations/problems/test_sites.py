"""Natural partitions from CSV files."""

import sys
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.observers.charts.fates import fates_of
from flwr_robustcomp.simulations import Scenario, run_scenario
from flwr_robustcomp.simulations.problems import Classification
from flwr_robustcomp.simulations.problems.sites import load_sites
from flwr_robustcomp.simulations.problems.sources import SOURCES

SIZES = {"Bern": 50, "NA": 10, "Zürich": 20}
ROWS = [
    f"{site},{'?' if i == 3 else 4 * (i % 2) + i / 100},{'abc'[i % 3]},{i % 2}"
    for site, size in SIZES.items()
    for i in range(size)
]
TEXT = "\n".join(["site,dose,ward,ill", *ROWS])


def saved(folder, text=TEXT, name="all.csv"):
    folder.mkdir(exist_ok=True)
    (folder / name).write_text(text, encoding="utf-8")
    return str(folder / name)


def test_each_site_keeps_its_rows_and_missing_numbers_become_the_mean(tmp_path):
    sites = load_sites(saved(tmp_path), 0, label="ill", site="site")
    assert dict(zip(sites.names, map(len, sites.shares), strict=True)) == {"Bern": 40, "NA": 8, "Zürich": 16}
    train, test = (split.pixels.flatten(1) for split in (sites.examples.train, sites.examples.test))
    assert test.shape == (16, 1 + 3)
    assert float(train[:, 0].mean()) == pytest.approx(0, abs=1e-6)
    assert int((torch.cat([train, test])[:, 0] == 0).sum()) == len(SIZES)
    assert torch.equal(train[:, 0] >= 0, sites.examples.train.labels == 1)


def test_spreadsheets_and_files_per_site_read_like_the_plain_file(tmp_path):
    plain = load_sites(saved(tmp_path), 0, label="ill", site="site")
    german = "\ufeffPatients;;;\n\n" + TEXT.replace(",", ";").replace(".", ",").replace("?", "") + "\n;;;\n"
    for site in SIZES:
        saved(tmp_path / "sites", "\n".join(row.partition(",")[2] for row in ROWS if row.startswith(site)), f"{site}.csv")
    for sites in (
        load_sites(saved(tmp_path, german, "german.csv"), 0, label="ill", site="site"),
        load_sites(str(tmp_path / "sites"), 0, label="3"),
    ):
        assert sites.names == plain.names
        assert torch.equal(sites.examples.train.pixels, plain.examples.train.pixels)
        assert all(map(np.array_equal, sites.shares, plain.shares))


@pytest.mark.parametrize(
    ("row", "options", "message"),
    [
        ("Bern,l.5,a,1", {}, "line 82: column dose must hold numbers, got 'l.5'.*problem.features"),
        (",1,a,1", {}, "line 82: column site must have a value"),
        ("Basel,1,a,1", {}, "nodes must be 4, the number of sites .*'Basel' 1"),
        ("", {"features": ["dose", "ill"]}, "without the label"),
        ("", {"partition": "dirichlet"}, "problem.partition must be left out"),
    ],
)
def test_bad_tables_name_the_cause(tmp_path, row, options, message):
    with pytest.raises(ConfigurationError, match=message):
        Classification(3, 0, data="csv", data_dir=saved(tmp_path, f"{TEXT}\n{row}"), label="ill", site="site", **options)


@pytest.mark.parametrize(
    ("header", "rows", "label", "features"),
    [
        ("age,income\n", "39,<=50K\n52,>50K\n", "income", 1),
        ("age,ill\n", "40-49,no\n50-59,yes\n", "ill", 2),
        ("class,lived\n", "1st,yes\n3rd,no\n", "lived", 2),
        ("doors,good\n", "2,no\n4,yes\n5more,yes\n", "good", 3),
        ("", "red,round,edible\nwhite,flat,poisonous\n", "3", 4),
    ],
)
def test_categories_may_have_digits_and_need_no_header(tmp_path, header, rows, label, features, caplog):
    examples = load_sites(saved(tmp_path, header + 20 * rows), 0, label=label).examples
    labels = torch.cat([examples.train.labels, examples.test.labels])
    assert (examples.train.pixels.shape[-1], len(labels), labels.max()) == (features, 20 * rows.count("\n"), 1)
    assert not caplog.text


def test_codes_that_are_mostly_digits_are_named_with_the_free_text(tmp_path):
    rows = [f"guest {i},{'' if i % 4 else 'PC '}{7 * i},{i % 60},{i % 2}" for i in range(200)]
    with pytest.raises(ConfigurationError, match=r"'name'.*'ticket'.* = \[\"age\"\]"):
        load_sites(saved(tmp_path, "\n".join(["name,ticket,age,lived", *rows])), 0, label="lived")


def test_timestamps_and_misspelt_labels_are_named(tmp_path, caplog):
    rows = [f"2024-01-01 10:{i // 60:02}:{i % 60:02},{'benign' if i % 2 else 'malignant'}" for i in range(120)]
    with pytest.raises(ConfigurationError, match=r"'seen'.*no other column"):
        load_sites(saved(tmp_path, "\n".join(["seen,kind", *rows])), 0, label="kind")
    load_sites(saved(tmp_path, "\n".join(["seen,kind", *rows[:60], "2024-01-02,malignent"]), "few.csv"), 0, label="kind")
    assert "'seen'" in caplog.text and "'malignent' (1 rows)" in caplog.text


@pytest.mark.parametrize("method", ["forward", "reset_parameters"])
def test_a_lack_of_memory_is_no_wrong_shape(method, tmp_path, monkeypatch):
    monkeypatch.setattr(torch.nn.Linear, method, lambda *_: torch.empty(2**60, dtype=torch.uint8))
    with pytest.raises(ConfigurationError, match="fit into memory"):
        Classification(3, 0, data="csv", data_dir=saved(tmp_path), label="ill", site="site").initial()


def test_a_lack_of_memory_is_no_failed_download(monkeypatch):
    def exhausted(**_):
        raise MemoryError

    monkeypatch.setitem(sys.modules, "datasets", SimpleNamespace(load_dataset=exhausted))
    with pytest.raises(MemoryError):
        SOURCES["mnist"]()


def read(folder, text, label="y", **options):
    """Return the features and the labels of all rows."""
    examples = load_sites(saved(folder, text, f"{len(list(folder.iterdir()))}.csv"), 0, label=label, **options).examples
    splits = (examples.train, examples.test)
    return torch.cat([split.pixels for split in splits]).flatten(1), torch.cat([split.labels for split in splits])


def table(row, header="x,y\n", rows=30):
    return header + "".join(row.format(x=7 * i % 31, i=i, y="ab"[i % 2]) + "\n" for i in range(rows))


@pytest.mark.parametrize(
    ("row", "header", "label"),
    [
        ("  {x:4}   {y} ", "", "2"),
        ('{x} "{y} c"', '"the x" "y"\n', "y"),
        ("{x},0;{y};;,", "x;y;;,,\n", "y"),
        ("${x}.00 ,{y}", "x,y\n", "y"),
        ('"${x},000",{y}', "x,y\n", "y"),
        ("{x},5 €;{y}", "x;y\n", "y"),
        ("{x}%,{y}", "x,y\n", "y"),
        ('"{x}"\t"{y}"', '"x"\t"y"\n', "y"),
    ],
)
def test_spaces_padding_and_units_read_like_the_plain_file(tmp_path, row, header, label, caplog):
    torch.testing.assert_close(read(tmp_path, table(row, header), label), read(tmp_path, table("{x},{y}")))
    assert not caplog.text


@pytest.mark.parametrize("mark", ["Unknown", "#DIV/0!", ".", "--", "\\N"])
@pytest.mark.parametrize("count", [1, 8])
def test_marks_among_numbers_are_missing_values(tmp_path, mark, count):
    marked, empty = (read(tmp_path, table("{x},{y}") + count * f"{cell},a\n") for cell in (mark, ""))
    torch.testing.assert_close(marked, empty)


@pytest.mark.parametrize(
    ("text", "label", "shape"),
    [
        (table("1,{y}") + 40 * "unknown,a\n", "y", (70, 2)),
        (table("$5,{y}") + 30 * "€5,a\n", "y", (60, 2)),
        (table("{x},{x},{y}", "t,T,y\n"), "y", (30, 2)),
        (table('{y}\t"so" it is', "") + 'a\t"open\nb\tclosed"\n', "1", (32, 3)),
        (table('{y}\t"two\nlines"', "y\tx\n"), "y", (30, 1)),
        (table("n{i},t{i},{y}", "", 10), "3", (10, 20)),
    ],
    ids=["codes", "currencies", "case of names", "stray quotes", "quoted line end", "ids without a header"],
)
def test_rows_and_columns_stay_apart(tmp_path, text, label, shape):
    assert read(tmp_path, text, label)[0].shape == shape


@pytest.mark.parametrize("missing", ["", "?", "NA"])
def test_rows_without_a_label_are_left_out_aloud(tmp_path, missing, caplog):
    text = table("{x},{y}") if missing != "NA" else table("{x},{y}").replace("a", "0").replace("b", "1")
    torch.testing.assert_close(read(tmp_path, f"{text}900,{missing}\n"), read(tmp_path, text))
    assert "no value in 1 of 31 rows, first in line 32" in caplog.text


@pytest.mark.parametrize(
    ("text", "label", "message"),
    [
        (table("n{i},{x},t{i},{y}", "id,x,note,y\n", 120), "y", r"""'id' .*'note' .*problem.features = \["x"\]$"""),
        (table("1.{i:03};{y}", "x;y\n"), "y", "one more decimal"),
        (table("{x},"), "y", "problem.label must be a column with values"),
        (table("{x} 1 {y}", "") + "1 a\n", "3", "line 31: a row must have 3 cells"),
        (table("1,2,{y}", "x,x,y\n"), "y", "a name of its own"),
    ],
    ids=["all texts at once", "three decimals", "no labels", "short row", "one name twice"],
)
def test_refusals_say_what_helps(tmp_path, text, label, message):
    with pytest.raises(ConfigurationError, match=message):
        read(tmp_path, text, label)


def test_another_encoding_is_no_workbook(tmp_path):
    (tmp_path / "a.csv").write_bytes("x,y\n1,\u3001\n".encode("shift-jis"))
    with pytest.raises(ConfigurationError, match="another encoding"):
        load_sites(str(tmp_path), 0, label="y")


@pytest.mark.parametrize(
    ("text", "label", "warning"),
    [
        (table("2024-01-31,{y}"), "y", "'x' is read as 1 categories, and not as dates"),
        (table("{i},{y}"), "y", "'x' only counts the rows"),
        (table("{x}.5,{y}", rows=90), "x", "gives 31 classes"),
        (table("{x},{y}") + "450,Total\n", "y", "'total' (1 rows)"),
    ],
    ids=["dates", "row numbers", "measured label", "total"],
)
def test_doubtful_readings_get_a_warning(tmp_path, text, label, warning, caplog):
    read(tmp_path, text, label)
    assert warning in caplog.text


@pytest.mark.parametrize(
    ("text", "label", "named"),
    [
        (table("{x},{y}") + 6 * "<5,a\n", "y", "line 32: .*'<5'"),
        (table("{x},{y}") + 9 * "1,NA\n", "y", "line 32: .*'NA'"),
        (table("{x},1,{y}", "0,1,2\n"), "3", "line 1: .*header"),
    ],
    ids=["numbers as categories", "a missing value as a class", "a header as data"],
)
def test_a_reading_that_would_change_the_data_is_refused_with_its_line(tmp_path, text, label, named):
    with pytest.raises(ConfigurationError, match=named):
        read(tmp_path, text, label)


@pytest.mark.parametrize(
    ("usual", "other", "count", "warned"),
    [
        ("yes", "yse", 2, True),
        ("malignant", "malingnent", 2, True),
        ("malignant", "malignnt", 2, True),
        (">50K", ">50K.", 20, True),
        ("not ill", "not_ill", 20, True),
        ("'-1'", "'1'", 2, False),
        ("stage 1", "stage 2", 2, False),
        ("normal", "abnormal", 2, False),
        ("chicken salad bowl", "chicken salad", 2, False),
        ("A+", "A-", 2, False),
    ],
)
def test_slips_are_told_from_similar_classes(tmp_path, usual, other, count, warned, caplog):
    read(tmp_path, "x,y\n" + 30 * f"1,{usual}\n" + count * f"2,{other}\n")
    assert ("misspelt" in caplog.text) == warned


def test_the_names_of_sites_reach_the_report(tmp_path):
    data = saved(tmp_path, TEXT.replace("NA,", "</script><b>NA,"))
    problem = {"name": "classification", "data": "csv", "data_dir": data, "label": "ill", "site": "site", "hidden": 4}
    attack = {"name": "scaling", "factor": -100.0, "partitions": [0]}
    scenario = Scenario(
        problem=problem, nodes=3, byzantine=1, attack=attack, rounds=1, strategy={"name": "robust-compressed", "roster": True}
    )
    assert fates_of(run_scenario(scenario), 3, {0}).names == ["</script><b>NA, Byzantine", "Bern", "Zürich"]


def test_sites_train(tmp_path):
    problem = {"name": "classification", "data": "csv", "data_dir": saved(tmp_path), "label": "ill", "site": "site"}
    scenario = Scenario(problem=problem | {"model": "logistic"}, nodes=3, rounds=8, strategy="fed-avg")
    assert run_scenario(scenario)[-1]["accuracy"] > 0.9
    with pytest.raises(ConfigurationError, match="no images to mark"):
        run_scenario(scenario.varied(byzantine=1, attack="backdoor"))
