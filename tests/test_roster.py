"""Roster files, the run config, and names in records, `watch` and drafts."""

import base64
import csv
import hashlib
import importlib
import tomllib
from types import SimpleNamespace

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from flwr.common.config import flatten_dict, fuse_dicts, parse_config_args
from flwr.common.constant import NOOP_ACCOUNT_NAME, NOOP_FLWR_AID
from flwr.server.strategy import FedAvg as OldFedAvg
from hypothesis import given
from hypothesis import strategies as st
from typer.testing import CliRunner

from flwr_robustcomp import ConfigurationError, Identity, RobustCompressed, Settings, configured_mod, configured_strategy
from flwr_robustcomp.cli import app
from flwr_robustcomp.observers import Recorder
from flwr_robustcomp.roster import Roster, Site, load_roster, quoted
from flwr_robustcomp.wire.flower.grids import resolved_on
from tests.support import old_apps
from tests.support.weighted_rounds import FIRST, SIZES, replies_of, similar

ID = 18446744073709551557


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("r.toml", f'\ufeff[{ID}]\nname = "007"\nexamples = 1250\ntrusted = true\n[7]\n'),
        ("r.csv", f"node_id,name,examples,trusted\n{ID},007,1250,yes\n7\n"),
        (
            "r.CSV",
            f"\ufeffSites;;;;\r\n\r\nName;Node ID;Examples;Trusted;Phone\r\n007;'{ID};1.250,00;TRUE;1\r\n;;;;\r\n;7;n/a;;",
        ),
    ],
)
def test_every_form_gives_the_same_roster(tmp_path, name, text):
    (tmp_path / name).write_bytes(text.encode())
    assert load_roster(tmp_path / name).sites == {ID: Site("007", 1250, True), 7: Site()}


@pytest.mark.parametrize(
    ("source", "cause"),
    [
        ("node_id;examples\n1,84467E+19;5", "line 2.*rounded"),
        ("node_id,examples\n18446744073709500000,5", "line 2.*rounded"),
        ("node_id,examples\n7,5\n7,6", "line 3.*twice"),
        ("node_id,examples\n7,2.5", "whole"),
        ("node_id,exampels\n7,5", "did you mean 'examples'"),
        ("node_id,trusted\n7,maybe", "'maybe'"),
        ("name,examples\na,5", "node_id"),
        ({float(ID): {}}, "node id"),
        ({2**64: {}}, "node id"),
        ({7: {}, "7": {}}, "twice"),
        ({"Zurich": {"trusted": True}}, "@account/name"),
        ({7: 100}, "table"),
        ({7: {"examples": -1}}, "-1"),
        ({7: {"trusted": "false"}}, "'false'"),
        ({7: {"size": 1}}, "'size'"),
    ],
)
def test_a_bad_roster_gets_its_cause(tmp_path, source, cause):
    (path := tmp_path / "r.csv").write_text(str(source))
    with pytest.raises(ConfigurationError, match=cause):
        load_roster(path if isinstance(source, str) else source)


@pytest.mark.parametrize(
    ("delimiter", "size"), [(",", "1.000"), *((delimiter, size) for delimiter in ";\t|" for size in ("1.000", "1,000"))]
)
@pytest.mark.parametrize(("other", "note"), [("300", "a"), ("2{}000", "a"), ("300{}0", "a"), ("300", "0{}5")])
def test_a_size_that_may_be_1_or_1000_is_refused(tmp_path, delimiter, size, other, note):
    with (path := tmp_path / "r.csv").open("w", newline="") as file:
        rows = [["node_id", "examples", "notes"], [7, size, "a"], [8, other.format(size[1]), note.format(size[1])]]
        csv.writer(file, delimiter=delimiter).writerows(rows)
    with pytest.raises(ConfigurationError) as raised:
        load_roster(path)
    assert all(fact in str(raised.value) for fact in (f"{path}, line 2", "examples", repr(size)))


@pytest.mark.parametrize(
    ("name", "text", "cause"),
    [
        ("r.csv", "node_id,examples,notes\n7,1,000,\n8,300,", "line 2: examples must be .* got '1,000'"),
        ("r.csv", "node_id,examples,name\n8,300\n7,12,000", "line 3: examples must be .* got '12,000'"),
        ("r.csv", "node_id examples name\n7 1 000\n8 300 b", "line 2: examples must be .* got '1 000'"),
        ("r.csv", "node_id examples\n7 1.000\n8 300", "line 2: examples must be .* got '1.000'"),
        ("r.csv", "node_id,examples\n7,1,000", "at most 2 cells"),
        ("r.toml", "7.examples = 1.000", "examples must be an integer"),
        ("r.toml", "7.examples = '1.000'", "examples must be an integer"),
        ("r.toml", "7.examples = 1,000", "must be TOML"),
    ],
)
def test_a_size_is_not_cut_at_its_thousands_separator(tmp_path, name, text, cause):
    (tmp_path / name).write_text(text)
    with pytest.raises(ConfigurationError, match=cause):
        load_roster(tmp_path / name)


@pytest.mark.parametrize(
    ("text", "sizes"),
    [
        ("node_id,examples\n7,1.000\n8,1.250", [1000, 1250]),  # 1.25 is no size
        ('node_id,examples\n7,"1,000"\n8,"2,000,000"', [1000, 2_000_000]),
        ("node_id;examples\n7;1 000\n8;1'000", [1000, 1000]),
        ("node_id,examples\n7,1000.0\n8,300.0", [1000, 300]),
        ("examples,node_id\n1,101\n300,102", [1, 300]),
        ("node_id;examples;name\n7;1;101", [1]),
        ("node_id,examples,name\n7,300,101\n8,200,102", [300, 200]),
        ("node_id,examples,name\n7,300,101\n8,200,", [300, 200]),
        ("name,node_id,examples\n000,7,1", [1]),  # as the error advises
        ('node_id,examples\n7,"1,000"\n8,300', [1000, 300]),
        ("node_id;examples;notes\n7;1.000;0,5\n8;300;", [1000, 300]),
    ],
)
def test_sizes_with_one_reading_are_accepted(tmp_path, text, sizes):
    (path := tmp_path / "r.csv").write_text(text)
    assert [site.examples for site in load_roster(path).sites.values()] == sizes


@pytest.mark.parametrize("partition_of", [None, {1000: 0}])
def test_a_partition_must_be_one_that_the_grid_knows(partition_of):
    with pytest.raises(ConfigurationError, match="partition-1"):
        load_roster({"partition-1": {}}).resolved(partition_of)


@pytest.mark.parametrize("value", ['"{partition-4 = {trusted = true}}"', "{partition-4.trusted = true}"])
def test_one_line_of_the_run_config_is_a_roster(value):
    config = flatten_dict(tomllib.loads(f"robustcomp.strategy.roster = {value}"))
    assert Settings.from_run_config(config).make_strategy().roster.sites == {"partition-4": Site(trusted=True)}


def test_a_run_overrides_the_whole_roster_and_both_sides_check_it():
    override = parse_config_args(['robustcomp.strategy.roster="{7 = {examples = 5}, 8 = {}}"'])
    config = fuse_dicts({"robustcomp.strategy.roster": ""}, override)
    assert Settings.from_run_config(config).make_strategy().roster.sites == {7: Site(examples=5), 8: Site()}
    with pytest.raises(ConfigurationError, match="roster must be TOML"):
        Settings.from_run_config({"robustcomp.strategy.roster": "{7 = {trusted = yes}}"})


_KEYS = st.one_of(st.integers(0, 2**64 - 1), st.sampled_from(["partition-3", '@a.b/it\'s "Zü"', "SHA256:" + "a+/" * 14 + "b"]))
_SITES = st.builds(Site, st.none() | st.text(min_size=1), st.none() | st.integers(0, 2**53), st.booleans())


@given(st.dictionaries(_KEYS, _SITES, max_size=4))
def test_a_printed_roster_reads_back(sites):
    line = quoted(Roster(sites).inline())
    assert line.isprintable() and load_roster(tomllib.loads(f"roster = {line}")["roster"]).sites == sites


def _node(node_id, name="", owner=NOOP_ACCOUNT_NAME):
    """Return what a SuperLink knows of a node, and the line of its public key's file."""
    key = ec.generate_private_key(ec.SECP384R1()).public_key()
    pem = key.public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)
    line = key.public_bytes(serialization.Encoding.OpenSSH, serialization.PublicFormat.OpenSSH).decode()
    aid = NOOP_FLWR_AID if owner == NOOP_ACCOUNT_NAME else f"id of {owner}"
    return SimpleNamespace(node_id=node_id, public_key=pem, name=name, owner_name=owner, owner_aid=aid, line=line)


def _trusted(key, *nodes):
    roster = resolved_on(load_roster({key: {"trusted": True}}), SimpleNamespace(get_nodes=lambda: nodes))
    return [node.node_id for node in nodes if roster[node.node_id].trusted]


def test_a_public_key_names_its_node_and_no_other():
    node = _node(7)
    digest = "SHA256:" + base64.b64encode(hashlib.sha256(base64.b64decode(node.line.split()[1])).digest()).decode()[:-1]
    impostor, broken = _node(8, digest, "mallory"), _node(9)
    broken.public_key = digest.encode()
    assert _trusted(f"{node.line} alice@host\n", node, impostor, broken) == _trusted(digest, node, impostor, broken) == [7]
    assert _trusted(digest, impostor, broken) == []


def test_a_name_counts_only_with_its_account_and_for_one_node():
    node, others = _node(7, "Zurich", "alice"), [_node(8, "Zurich", "mallory"), _node(9, "Zurich"), _node(10, "alice/Zurich")]
    assert _trusted("@alice/Zurich", node, *others) == [7]
    assert _trusted("@alice/Zurich", *others) == _trusted(f"@{NOOP_ACCOUNT_NAME}/Zurich", *others) == []
    assert _trusted("@alice/Zurich", node, _node(11, "Zurich", "alice")) == []
    with pytest.raises(ConfigurationError, match="only simulations have partitions"):
        _trusted("partition-0", _node(7, "partition-0", "alice"))


@pytest.mark.slow
def test_the_partitions_of_flowers_simulation_are_those_that_flower_assigns():
    from flwr.server.superlink.fleet.vce.vce_api import _register_nodes
    from flwr.simulation import run_simulation as function

    flower = importlib.import_module(function.__module__)  # it has the names that a simulation uses in this version
    factory = flower.LinkStateFactory(
        flower.FLWR_IN_MEMORY_DB_NAME, flower.NoOpFederationManager(), flower.ObjectStoreFactory()
    )
    grid, roster = flower.InMemoryGrid(state_factory=factory), load_roster("{partition-4.trusted = true}")
    assert not resolved_on(roster, grid).keys  # the ServerApp starts before the nodes
    assigned = _register_nodes(num_nodes=20, state_factory=factory)
    assert resolved_on(roster, grid).keys == {node: f"partition-{partition}" for node, partition in assigned.items()}


@pytest.mark.slow
def test_the_old_api_knows_partitions():
    def make():
        strategy = OldFedAvg(initial_parameters=old_apps.parameters(old_apps.MODEL), fraction_evaluate=0.0)
        return configured_strategy(strategy, {"robustcomp.strategy.roster": "{partition-2.name = 'Oslo'}"})

    assert old_apps.run(old_apps.client_app([configured_mod]), make, rounds=1).reports[0].names == {FIRST + 2: "Oslo"}


def test_only_the_server_needs_the_file(tmp_path):
    settings = Settings.from_run_config({"robustcomp.strategy.roster": str(path := tmp_path / "r.toml")})
    settings.make_mod()
    with pytest.raises(ConfigurationError, match="cannot be read"):
        settings.make_strategy()
    path.write_text("7.examples = 5")
    assert settings.make_strategy().roster == Settings().make_strategy(roster={7: {"examples": 5}}).roster != load_roster(None)
    with pytest.raises(ConfigurationError, match="set by the table"):
        settings.make_strategy(roster={})
    with pytest.raises(ConfigurationError, match="roster must"):
        Settings(strategy="fed-avg").make_strategy(roster=path)


def test_a_name_stays_text_in_the_log_in_watch_and_in_the_draft(tmp_path, caplog):
    name, rows = '[/b] "Zü" \\ 🏥', similar(7)
    rows[0] *= -1
    with caplog.at_level("INFO", logger="flwr"):
        strategy = RobustCompressed(compressor=Identity(), roster={FIRST: {"name": name}}, on_round=Recorder(tmp_path))
        for round_ in (1, 2, 3):
            strategy.aggregate_train(round_, replies_of(strategy, rows, SIZES))
    assert f"{name} dropped" in caplog.text
    assert CliRunner().invoke(app, ["watch", str(tmp_path), "--tui"]).output.count("[/b]") >= 2  # its row, and the warning
    (draft := tmp_path / "draft.toml").write_text(CliRunner().invoke(app, ["roster", str(tmp_path)]).output, encoding="utf-8")
    unnamed = {f"partition-{i}": Site(None, size) for i, size in enumerate(SIZES) if i}
    assert load_roster(draft).sites == {FIRST: Site(name, SIZES[0]), **unnamed}
