"""A node that is left out stays out, and the others train on, or the start is refused."""

import numpy as np
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from flwr.serverapp.strategy import Bulyan, DifferentialPrivacyClientSideFixedClipping, FedAvg, FedMedian, Krum, MultiKrum

from flwr_robustcomp import Arraywise, ConfigurationError, Decompressed, NormThreshold, configured_strategy
from flwr_robustcomp.checkpoints import read_snapshot, roll_back
from flwr_robustcomp.checkpoints.snapshot import CHECKPOINT_FILE, write_snapshot
from flwr_robustcomp.strategies import NodeMomentum
from flwr_robustcomp.strategies.nodes import sampling
from tests.checkpoints.wards import FIRST, Crash, Wards, needs_accountant, superlink

NAMES = {0: "Zurich", 1: "Bern", 2: "Basel", 3: "Chur"}


@pytest.fixture(autouse=True)
def _no_wait_for_nodes(monkeypatch):
    monkeypatch.setattr(sampling, "_PAUSE", 0.0)


def asked(wards, folder, rounds, names=None, keys=None, **options):
    """Start a server; return the sites that train in its last round."""
    wards.trained.clear()
    grid = wards.grid()
    wards.run(folder, rounds, grid if names is None else superlink(grid, names, keys), **options)
    return {site for round_, site in wards.trained if round_ == rounds}


def forget_nodes(folder):
    """Make the checkpoint one that knows no nodes, like those of release 0.6.0."""
    snapshot = read_snapshot(folder / CHECKPOINT_FILE)
    del snapshot.records["rollback"]
    write_snapshot(folder / CHECKPOINT_FILE, snapshot)


@pytest.mark.parametrize(
    ("change", "restart", "remaining"),
    [
        ({4: "Zurich"}, False, {1, 2, 3}),
        ({0: "Geneva", 4: "Zug"}, True, {1, 2, 3, 4}),
        (dict.fromkeys(range(5)), True, {1, 2, 3}),
        ({0: ConnectionError("no answer"), 4: "Zug"}, False, {1, 2, 3}),
    ],
    ids=["shared name", "renamed, and a newcomer", "empty lookup", "failing lookup"],
)
def test_a_name_keeps_its_node_out(change, remaining, restart, tmp_path):
    wards, names = Wards(), dict(NAMES)
    asked(wards, tmp_path, 2, names)
    roll_back(tmp_path, 1, without=["@ward/Zurich"])
    if restart:
        names |= change
    assert asked(wards, tmp_path, 3, names, watch=lambda *_: names.update(change)) == remaining
    assert asked(wards, tmp_path, 4, names) == remaining
    roll_back(tmp_path, readmit=["@ward/Zurich"])
    assert asked(wards, tmp_path, 5, names) == set(names)


@pytest.mark.parametrize("key", [FIRST, "@ward/Zurich", "public"])
def test_a_key_keeps_its_node_out_under_a_new_id_and_name(key, tmp_path):
    public = [ec.derive_private_key(site + 1, ec.SECP256R1()).public_key() for site in range(4)]
    pem = [key.public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo) for key in public]
    keys = dict(enumerate([*pem, pem[0]]))
    if key == "public":
        key = public[0].public_bytes(serialization.Encoding.OpenSSH, serialization.PublicFormat.OpenSSH).decode()
    asked(Wards(), tmp_path, 1, NAMES, keys)
    roll_back(tmp_path, without=[key])
    assert asked(Wards(), tmp_path, 2, {1: "Bern", 2: "Basel", 3: "Chur", 4: "Geneva"}, keys) == {1, 2, 3}


def test_an_id_does_not_take_the_namesakes_along(tmp_path):
    asked(Wards(), tmp_path, 1, names := NAMES | {4: "Zurich"})
    roll_back(tmp_path, without=[FIRST])
    assert asked(Wards(), tmp_path, 2, names) == {1, 2, 3, 4}


def test_an_earlier_checkpoint_takes_any_key_and_no_node_trains_until_it_can_be_matched(tmp_path):
    asked(wards := Wards(), tmp_path, 1, NAMES)
    forget_nodes(tmp_path)
    roll_back(tmp_path, without=["@ward/Zurich", 7])
    with pytest.raises(ConfigurationError, match="@ward/Zurich"):
        asked(wards, tmp_path, 2, dict.fromkeys(NAMES))
    assert not wards.trained and asked(wards, tmp_path, 2, NAMES) == {1, 2, 3}


def test_a_node_that_has_trained_is_known_before_the_next_save(tmp_path):
    names = dict(NAMES)

    def join_and_crash(round_, arrays):
        if round_ == 2:
            raise Crash
        if round_ == 1:
            names[4] = "Zug"

    with pytest.raises(Crash):
        asked(Wards(every=5), tmp_path, 5, names, watch=join_and_crash)
    assert roll_back(tmp_path, 0, without=[FIRST + 4, "@ward/Zug"]).round_ == 0


@needs_accountant
@pytest.mark.parametrize("bug", [None, "nan"])
def test_under_a_privacy_wrapper_nothing_of_its_reply_counts(bug, tmp_path):
    seen = set()

    def sum_up(contents, key):
        seen.update(content["metrics"]["site"] for content in contents)
        return {}

    wards = Wards(3, {"strategy": {"trim": 1}, "policy": {"quorum": 1.0}}, privacy="server", bugs={0: bug})
    wards.run(tmp_path, 0)
    roll_back(tmp_path, without=["partition-0"])
    server = wards.server(tmp_path, configured_strategy(wards.stock(train_metrics_aggr_fn=sum_up), wards.config))
    model = wards.start(server, 1)
    (report,) = server.strategy.reports
    assert (report.kept, report.abstained, report.rejected, seen) == ((FIRST + 1, FIRST + 2), (FIRST,), (), {1, 2})
    plain = Wards(3, {"strategy": {"trim": 0}})
    full = plain.start(plain.server(tmp_path / "full"), 1)
    assert np.linalg.norm(model) / np.linalg.norm(full) == pytest.approx(2 / 3, abs=0.05)  # it is a zero update


def test_a_privacy_wrapper_around_the_defence_refuses_it(tmp_path):
    def server():
        inner = NormThreshold(compressor=Arraywise(), trim=1, fraction_evaluate=0.0)
        return wards.server(tmp_path, DifferentialPrivacyClientSideFixedClipping(inner, 1.0, 1.0, 4))

    (wards := Wards()).start(server(), 0)
    roll_back(tmp_path, without=[FIRST])
    with pytest.raises(ConfigurationError, match="privacy wrapper"):
        wards.start(server(), 1)


def after_a_bug(wards, folder, make):
    """Let site 1 break in round 3. Return whether a command without it was printed, and a server that goes on without it."""

    server, commands = wards.server(folder, make()), []

    def watch(round_, arrays):
        if round_ == 2:
            wards.bugs = {1: "huge"}
        if round_ == 3:
            commands.append(server.strategy.history.monitor.way_back(2, [FIRST + 1], True))

    wards.start(server, 3, watch=watch)
    roll_back(folder, 2, without=["partition-1"])
    wards.trained.clear()
    return any(commands), wards.server(folder, make())


def defended(wards, kind=FedAvg, **options):
    return wards, lambda: configured_strategy(wards.stock(kind, **options), wards.config)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("wards", "make"),
    [
        defended(Wards(3, {"strategy": {"trim": 1}})),
        defended(Wards(5, {"strategy": {"trim": 2}, "policy": {"quorum": 1.0}})),
        defended(Wards(5, {"strategy": {"trim": 1}}, sampled=3)),
        defended(Wards(3, {"strategy": {"trim": 1, "rule": "trimmed-mean", "filters": ""}, "compressor": "identity"})),
        defended(Wards(5, {"strategy": {"trim": 1, "filters": "multi-krum"}})),
        defended(Wards(3, {"strategy": {"name": "norm-threshold", "trim": 1}})),
        defended(Wards(3), FedMedian),
        defended(Wards(3), Krum, num_malicious_nodes=1),
        defended(Wards(5), MultiKrum, num_malicious_nodes=1, num_nodes_to_select=3),
    ],
)
def test_a_left_out_node_counts_against_the_trim_if_too_few_remain(wards, make, tmp_path):
    printed, server = after_a_bug(wards, tmp_path, make)
    wards.start(server, 8 if wards.sampled else 3)
    assert printed and not any(report.skipped or FIRST + 1 in report.kept for report in server.strategy.reports)


def test_it_counts_when_it_is_offline_too_but_not_while_enough_remain(tmp_path):
    wards = Wards(table={"strategy": {"name": "norm-threshold", "trim": 1}})
    asked(wards, tmp_path, 0, NAMES)
    roll_back(tmp_path, without=[FIRST])
    (enough,) = wards.run(tmp_path, 1, superlink(wards.grid(), NAMES))
    (few,) = wards.run(tmp_path, 2, superlink(wards.grid(), {1: "Bern", 2: "Basel"}))
    assert (len(enough.trimmed), len(few.trimmed), few.skipped) == (1, 0, None)


def undefended(wards, kind, **options):
    return wards, lambda: Decompressed(wards.stock(kind, **options), compressor=Arraywise())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("wards", "make"),
    [
        defended(Wards(4, {"policy": {"quorum": 4}})),
        defended(Wards(3, {"strategy": {"name": "norm-threshold", "trim": 0.2}})),
        defended(Wards(7), Bulyan, num_malicious_nodes=1),
        undefended(Wards(7), Bulyan, num_malicious_nodes=1),
    ],
)
def test_if_the_run_could_not_go_on_no_command_is_printed_and_the_start_is_refused(wards, make, tmp_path):
    printed, server = after_a_bug(wards, tmp_path, make)
    with pytest.raises(ConfigurationError, match="partition-1"):
        wards.start(server, 4)
    assert not printed and not wards.trained


@pytest.mark.parametrize("plugin", [True, False])
def test_a_start_without_any_node_is_refused(plugin, tmp_path):
    wards = Wards(2)
    server = wards.server(tmp_path, None if plugin else wards.stock())
    wards.start(server, 0)
    roll_back(tmp_path, without=[FIRST, FIRST + 1])
    with pytest.raises(ConfigurationError, match="readmit"):
        wards.start(server, 1)
    assert not wards.trained


def test_a_left_out_nodes_stored_momentum_no_longer_counts(tmp_path):
    def stored(rounds):
        strategy = NodeMomentum(compressor=Arraywise(), most_absent=5, trim=0, fraction_evaluate=0.0)
        wards.start(wards.server(tmp_path, strategy), rounds)
        return NodeMomentum.vectors_in(strategy.carried)

    wards = Wards()
    assert FIRST in stored(2)
    roll_back(tmp_path, without=[FIRST])
    assert FIRST not in stored(3)
