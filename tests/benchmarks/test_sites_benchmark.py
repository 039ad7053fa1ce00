"""The benchmark of the worst site tests each site on its own inputs, and the quick subset names cells that exist."""

import json
import logging
import sys
from dataclasses import replace

import pytest
import torch

from benchmarks.accuracy import federations, real_sites, rule_controls, sites, tradeoffs
from benchmarks.pretrained import training


@pytest.fixture
def bars(monkeypatch):
    """Replace Fashion-MNIST by images in which the class is the column of a bar, which a shift makes another class."""
    labels = torch.arange(3000) % 10
    images = (torch.arange(14) == labels[:, None]).float()[:, None, None].expand(-1, 1, 14, 14)
    monkeypatch.setattr(sites, "fashion", lambda data: (images, labels))
    level = logging.getLogger("flwr").level
    with torch.random.fork_rng():
        yield
    logging.getLogger("flwr").setLevel(level)


@pytest.mark.slow
@pytest.mark.parametrize("server", ["fedavg", "default"])
def test_a_site_is_tested_on_its_own_inputs_before_it_joins(server, bars, monkeypatch, tmp_path):
    monkeypatch.setitem(sites.FEDERATIONS, "late", replace(sites.UNLIKE["shifted-4-late"], rounds=8))
    *others, late = sites.measure(tmp_path, "late", server, 0)
    assert min(others) > 90 and late < 10


@pytest.mark.slow
def test_a_real_site_is_scored_only_if_it_is_sound_and_a_cut_changes_nothing_for_fedavg(bars, monkeypatch, tmp_path):
    inputs = torch.randn(3, 40, 4, generator=torch.Generator().manual_seed(0))
    three = [sites.Site(x, x.argmax(dim=1), x, x.argmax(dim=1)) for x in inputs]
    monkeypatch.setattr(real_sites, "_sites", lambda data, name: three)
    monkeypatch.setattr(real_sites, "ROUNDS", 4)
    whole, cut, faulty = (real_sites.measure(tmp_path, "gas", case, "fedavg", 0) for case in ("scratch", "cut", "reversed"))
    assert cut.sites == pytest.approx(whole.sites, abs=1)
    assert (len(whole.sites), len(faulty.sites)) == (3, 2)


def test_the_quick_subset_prints_the_change_of_each_cell(monkeypatch, tmp_path, capsys):
    def federation(cell, measure, data):
        assert cell.federation in federations.FEDERATIONS and cell.server in federations.SERVERS
        assert cell.attack in ("none", *federations.ATTACKS) and measure in federations.MEASURES
        return 50.0

    def site(name, index, data):
        assert name in sites.FEDERATIONS
        return 50.0

    def deep(app, steps, attack, data):
        assert app in training.TASKS and attack in ("ascent", *training.OMNISCIENT)
        return 50.0

    def real(name, case, data):
        assert name in real_sites.DATA_SETS and case.removeprefix(real_sites.LATE) in ("scratch", "trained", *real_sites.FAULTS)
        return 50.0

    checks = {
        tradeoffs.real_accuracy: real,
        tradeoffs._federation: federation,
        tradeoffs.site_accuracy: site,
        tradeoffs._deep: deep,
    }
    for name, cell in tradeoffs.CELLS.items():
        monkeypatch.setitem(tradeoffs.CELLS, name, lambda data, cell=cell: checks[cell.func](*cell.args, data))
    for folder in tradeoffs.FOLDERS:
        (tmp_path / folder).mkdir()
    out = tmp_path / "figures.json"
    out.write_text(json.dumps({name: 52.5}))
    monkeypatch.setattr(training, "prepare_process", lambda: None)
    monkeypatch.setattr(sys, "argv", ["tradeoffs", str(tmp_path), "--out", str(out)])
    tradeoffs.main()
    assert capsys.readouterr().out.split()[-3:] == ["50.0", "52.5", "-2.5"]
    assert json.loads(out.read_text()) == dict.fromkeys(tradeoffs.CELLS, 50.0)


def test_later_seeds_repeat_the_worst_untargeted_attack_of_each_server_and_share():
    accuracies = {
        ("default", "none"): 10,
        ("default", "backdoor"): 20,
        ("default", "hide"): 60,
        ("default", "reversed"): 70,
        ("root", "hide"): 75,
        ("root", "reversed"): 72,
        ("root", "majority-reversed"): 40,
    }
    left_out = federations.passed_over({federations.Cell("equal", *case): value for case, value in accuracies.items()})
    assert {cell[1:] for cell in left_out} == {("default", "reversed"), ("root", "hide")}


@pytest.mark.parametrize("name", rule_controls.RULES)
def test_a_rule_that_the_controls_leave_out_exists(name):
    rule = rule_controls.RULES[name]
    assert hasattr(rule.owner, rule.attribute)
    assert rule.cell in rule_controls.CELLS
