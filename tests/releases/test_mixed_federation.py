"""The nodes of a release, in a process of their own, train with the current server or are told to upgrade."""

import pytest

from flwr_robustcomp import ConfigurationError, __version__
from flwr_robustcomp.wire.release import OLDEST
from tests.releases import peer
from tests.releases.conftest import BESIDE, PEERS, V1, V3, V9, sample_since

pytestmark = BESIDE

REPLICA = 'compressor = "l1-sign"\ndownlink = "replica"\nstrategy = { name = "norm-threshold", trim = 1 }'
TABLES = {
    "default": ("", {"robustcomp/bundle/1", "robustcomp/arraywise/1", "downlink 3"}),
    "exact": ("downlink.exact = true", {"robustcomp/arraywise/1"}),
    "initial arrays": ("downlink.initial_arrays = true", {"robustcomp/reference/1"}),
    "four bits": ("bits = 4", {"robustcomp/arraywise/1"}),
    "dense": ('compressor = "qsgd"', {"robustcomp/qsgd/3"}),
    "replica": (REPLICA, {"robustcomp/arraywise/1", "downlink 3"}),
}
"""Each run config, with what must cross the pipe, so that no run passes by falling back to another form."""

TOO_OLD = sorted({V9, *sample_since(V3)} - {*PEERS})
"""The releases that are too old, and name themselves."""


@pytest.mark.parametrize("name", TABLES)
@pytest.mark.parametrize("other", PEERS)
def test_the_federation_trains_and_every_node_gets_the_model(running, other, name):
    table, forms = TABLES[name]
    run = running(other).serve(table, 3, 4)
    assert run["faults"] == []
    assert run["server"] < 0.4
    assert run["nodes"] == pytest.approx([run["server"]] * peer.NODES, abs=0.1)
    assert forms <= set(run["forms"])
    assert not any(run["resent"][1:])
    is_deflated = "robustcomp/deflated/1" in run["forms"]  # which the release cannot read, so it gets the dense model
    assert bool(run["resent"][0]) == (is_deflated or name == "initial arrays")  # which no node has


@pytest.mark.parametrize(("bits", "dtype"), [('"auto"', "float32"), ("0.25", "bfloat16"), ("2", "bfloat16")])
@pytest.mark.parametrize("other", PEERS)
def test_it_trains_below_one_bit_and_in_bfloat16(running, other, bits, dtype):
    run = running(other).serve(f"bits = {bits}", 3, 12, "", dtype == "bfloat16")
    assert len(run["faults"]) <= 1
    assert all("overshoots" in fault for fault in run["faults"])  # the nodes train in all directions
    assert run["server"] < 0.25
    assert run["nodes"] == pytest.approx([run["server"]] * peer.NODES, abs=0.1)
    assert run["dtypes"] == [f"torch.{dtype}"]
    assert [bool(nodes) for nodes in run["resent"]] == [True] + [False] * 11  # the deflated first model
    assert ("robustcomp/arraywise/3" in run["forms"]) == (bits != "2")


@pytest.mark.parametrize("table", ["", "downlink.exact = true", REPLICA], ids=["default", "exact", "replica"])
@pytest.mark.parametrize("other", TOO_OLD)
def test_a_node_that_is_too_old_is_rejected_with_both_versions_and_the_others_train(running, other, table, caplog):
    run = running(other).serve("" if "exact" in table else table, 1, 5, table if "exact" in table else "")
    first_asked = 1 if table == REPLICA else 0  # the question would go into the app's config
    assert run["rejected"][first_asked:] == [[0]] * (5 - first_asked)
    assert run["server"] < 0.4
    assert all(nodes in ([], [0]) for nodes in run["resent"])  # it cannot read the whole model
    lines = [line for line in caplog.messages if "upgrade" in line.lower()]
    assert len(lines) == 5 - first_asked and len(set(lines)) == 1
    assert all(part in lines[0] for part in (str(run["ids"][0]), running(other).call("version"), __version__, OLDEST))


def test_a_run_of_only_such_nodes_ends_with_that_line(running):
    with pytest.raises(ConfigurationError, match=r"0\.9\.0.*upgrade the node\. Install"):
        running(V9).serve("", peer.NODES, 3)


@pytest.mark.parametrize(("other", "compressor"), [(V1, "qsgd")])
def test_a_node_that_names_no_release_and_sends_a_former_format_is_named_once(running, other, compressor, caplog):
    run = running(other).serve(f'compressor = "{compressor}"\nstrategy = {{ name = "norm-threshold", trim = 1 }}', 1, 4)
    assert run["rejected"] == [[0]] * 4
    (line,) = (line for line in caplog.messages if "older release" in line)
    assert all(part in line for part in (str(run["ids"][0]), __version__, OLDEST))
