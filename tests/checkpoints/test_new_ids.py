"""A site is its key: under a new id it keeps its standing, its roster entry and its place in the records."""

import logging
import re
import shlex
from types import SimpleNamespace

import numpy as np
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from flwr.app import Array, ArrayRecord, ConfigRecord, RecordDict
from flwr.serverapp import Grid

from flwr_robustcomp import Checkpointed, ConfigurationError, configured_strategy
from flwr_robustcomp.checkpoints import roll_back
from flwr_robustcomp.defence.stage import ids_from_bytes, ids_to_bytes
from flwr_robustcomp.observers import Recorder
from flwr_robustcomp.observers.records.site_table import site_accounts
from flwr_robustcomp.observers.records.state import read_runs
from flwr_robustcomp.simulations.engines import grid as grids
from flwr_robustcomp.simulations.engines import grid as shard
from flwr_robustcomp.strategies.nodes.directory import renumbered
from tests.checkpoints.wards import Wards
from tests.support.command_line import caller

pytestmark = pytest.mark.slow

SITES, ROUNDS = 6, 9
PUBLIC = [ec.derive_private_key(site + 1, ec.SECP256R1()).public_key() for site in range(SITES)]
PEM = [key.public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo) for key in PUBLIC]
SSH = [key.public_bytes(serialization.Encoding.OpenSSH, serialization.PublicFormat.OpenSSH).decode() for key in PUBLIC]
NAMES = ["Zurich", "St. Mary's", "Bern", "Basel", "Chur", "Sion"]


def drawn_ids(seed):
    return np.random.default_rng(seed).integers(2**64, size=SITES, dtype=np.uint64).tolist()


class SuperLink(Grid):
    """The sites of ``wards`` under ids that `register` replaces."""

    set_run = create_message = None

    def __init__(self, wards, ids):
        self.wards = wards
        self.register(ids)

    def register(self, ids):
        self.ids, self.absent = ids, set()
        with pytest.MonkeyPatch.context() as patch:
            for module in (grids, shard):
                patch.setattr(module, "node_id_of", ids.__getitem__)
            self.engines = [self.wards.grid()]  # in a list, so that nobody takes this for a wrapper

    @property
    def run(self):
        return self.engines[0].run

    def get_node_ids(self):
        return [node for site, node in enumerate(self.ids) if site not in self.absent]

    def get_nodes(self):
        for node in self.get_node_ids():
            yield SimpleNamespace(node_id=node, public_key=PEM[self.ids.index(node)], owner_aid="", owner_name="", name="")

    def push_messages(self, messages):
        return self.engines[0].push_messages(messages)

    def pull_messages(self, message_ids):
        return self.engines[0].pull_messages(message_ids)

    def send_and_receive(self, messages, *, timeout=None):
        return self.engines[0].send_and_receive(messages, timeout=timeout)


def server_of(wards, folder, keys=SSH):
    roster = {key: {"name": name} for key, name in zip(keys, NAMES, strict=True)}
    strategy = configured_strategy(wards.stock(), wards.config, roster=roster, on_round=Recorder(folder / "records"))
    return Checkpointed(strategy, folder / "checkpoints", keep=8)


def course(folder, bug, change, later_ids, *, restart, keys):
    """Return each round's model, the findings and the accounts of a run whose sites have other ids after round ``change``."""
    wards = Wards(SITES, {"compressor": "identity", "downlink": "dense", "strategy": {"seed": 0}})
    link, models, findings = SuperLink(wards, drawn_ids(0)), {}, []

    def watch(round_, arrays):
        models[round_] = arrays["w"].numpy()
        wards.bugs = {1: bug} if round_ >= 2 else {}
        if round_ == change:
            link.register(later_ids)

    for rounds in (change, ROUNDS) if restart else (ROUNDS,):
        server = server_of(wards, folder, keys)
        wards.start(server, rounds, link, watch)
        findings += [
            (report.round_, report.names[finding.node], finding.kind, finding.since)
            for report in server.strategy.reports
            for finding in report.findings
        ]
    (run,) = read_runs(folder / "records").values()
    return models, findings, site_accounts(run)


@pytest.mark.parametrize(
    ("bug", "change", "restart", "moved", "keys"),
    [
        ("backwards", 4, True, range(SITES), SSH),
        ("huge", 3, True, [1], drawn_ids(0)),
        ("backwards", 5, False, [1, 4], drawn_ids(0)),
        ("idle", 4, False, range(SITES), SSH),
        ("nan", 6, True, range(SITES), SSH),
    ],
)
def test_new_ids_change_no_model_finding_or_account(bug, change, restart, moved, keys, tmp_path):
    first = drawn_ids(0)
    later = [drawn_ids(change)[site] if site in moved else node for site, node in enumerate(first)]
    models, findings, accounts = course(tmp_path / "same", bug, change, first, restart=restart, keys=keys)
    new_models, new_findings, new_accounts = course(tmp_path / "new", bug, change, later, restart=restart, keys=keys)
    assert findings[-1][:2] == (ROUNDS, NAMES[1])
    assert new_findings == findings
    for round_, model in models.items():
        np.testing.assert_allclose(new_models[round_], model, atol=1e-6)
    assert {site.name: site.node for site in new_accounts} == dict(zip(NAMES, later, strict=True))
    for site, new in zip(accounts, new_accounts, strict=True):
        assert vars(new) == vars(site) | {"node": new.node, "share": pytest.approx(site.share, abs=1e-3)}


def test_a_rollback_past_the_change_of_ids_keeps_the_standing(tmp_path):
    wards = Wards(SITES, {"compressor": "identity"}, bugs={1: "idle"})
    link = SuperLink(wards, drawn_ids(0))
    wards.start(server_of(wards, tmp_path), 4, link)
    link.register(drawn_ids(1))
    wards.start(server_of(wards, tmp_path), 6, link)
    roll_back(tmp_path / "checkpoints", 4)
    wards.start(server := server_of(wards, tmp_path), 5, link)
    assert [(finding.node, finding.since) for finding in server.strategy.reports[-1].findings] == [(link.ids[1], 1)]


def test_ids_move_wherever_a_state_keeps_them_and_a_newer_entry_stays():
    oldest, former, new, other = drawn_ids(3)[:4]
    arrays = {"bytes": ids_to_bytes([other, former]), "wide": np.array([former], np.uint64), f"node {former}": np.ones(2)}
    state = RecordDict(
        {
            "arrays": ArrayRecord({name: Array(array) for name, array in arrays.items()}),
            "two": ConfigRecord({"nodes": [oldest, former], "json": f'{{"{former}": [0.{former}, 7]}}'}),
            "newer": ConfigRecord({"nodes": [former, new]}),
        }
    )
    moved = renumbered(state, {oldest: new, former: new})
    assert ids_from_bytes(moved["arrays"]["bytes"].numpy()) == [other, new]
    assert moved["arrays"]["wide"].numpy().tolist() == [new]
    assert f"node {new}" in moved["arrays"]
    assert dict(moved["two"]) == {"nodes": [oldest, new], "json": f'{{"{new}": [0.{former}, 7]}}'}
    assert moved["newer"] == state["newer"]


def test_warnings_and_the_rollback_call_a_site_by_its_name(tmp_path, monkeypatch, capsys, caplog):
    wards = Wards(SITES)
    link, main = SuperLink(wards, drawn_ids(0)), caller(tmp_path, monkeypatch, capsys)
    caplog.set_level(logging.INFO, "flwr")
    wards.start(server_of(wards, tmp_path), 6, link, lambda round_, _: wards.bugs.update({1: "huge"} if round_ == 3 else {}))
    words = shlex.split(re.search(r"robustcomp (rollback .*)", caplog.text)[1])
    assert words[-2:] == ["--without", NAMES[1]]
    assert f"left out: {NAMES[1]}" in main(*words).stdout

    link.register(drawn_ids(1))
    link.absent = {1}
    caplog.clear()
    wards.start(server_of(wards, tmp_path), 4, link)
    assert NAMES[1] in caplog.text
    for line in caplog.text.splitlines():
        assert NAMES[1] in line or not re.search(f"SHA256|{drawn_ids(0)[1]}", line)
    link.absent = set()
    wards.trained.clear()
    wards.start(server_of(wards, tmp_path), 5, link)
    assert {site for _, site in wards.trained} == set(range(SITES)) - {1}
    assert roll_back(tmp_path / "checkpoints", readmit=[NAMES[1]]).without == ()


def test_a_name_that_several_sites_have_or_none_is_refused(tmp_path, monkeypatch):
    monkeypatch.setitem(globals(), "NAMES", [*NAMES[:-1], NAMES[0]])
    wards = Wards(SITES)
    link = SuperLink(wards, drawn_ids(0))
    wards.start(server_of(wards, tmp_path), 1, link)
    with pytest.raises(ConfigurationError, match=f"{link.ids[0]}.*{link.ids[-1]}|{link.ids[-1]}.*{link.ids[0]}"):
        roll_back(tmp_path / "checkpoints", without=["Zurich"])
    with pytest.raises(ConfigurationError, match=f"Bern = {link.ids[2]}"):
        roll_back(tmp_path / "checkpoints", without=["Berne"])
