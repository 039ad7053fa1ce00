"""Natural partitions from CSV files."""

import numpy as np
import pytest
import torch

from flwr_robustcomp.charts.fates import fates_of
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.simulations import Scenario, run_scenario
from flwr_robustcomp.simulations.problems import Classification
from flwr_robustcomp.simulations.problems.sites import load_sites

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
        ("Bern,l.5,a,1", {}, "line 82: column dose must hold numbers, got 'l.5'"),
        ("Bern,1,a,", {}, "line 82: column ill must have a value"),
        ("Bern,1,a,NA", {}, "line 82: column ill must have a value"),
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


def test_timestamps_and_misspelt_labels_are_named(tmp_path, caplog):
    rows = [f"2024-01-01 10:{i // 60:02}:{i % 60:02},{'benign' if i % 2 else 'malignant'}" for i in range(120)]
    with pytest.raises(ConfigurationError, match=r"'seen'.*problem\.features"):
        load_sites(saved(tmp_path, "\n".join(["seen,kind", *rows])), 0, label="kind")
    load_sites(saved(tmp_path, "\n".join(["seen,kind", *rows[:60], "2024-01-02,malignent"]), "few.csv"), 0, label="kind")
    assert "'seen'" in caplog.text and "'malignent' (1 rows)" in caplog.text


def test_a_lack_of_memory_is_no_wrong_shape(tmp_path, monkeypatch):
    monkeypatch.setattr(torch.nn.Linear, "forward", lambda *_: torch.empty(2**60, dtype=torch.uint8))
    with pytest.raises(ConfigurationError, match="fit into memory"):
        Classification(3, 0, data="csv", data_dir=saved(tmp_path), label="ill", site="site").initial()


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
