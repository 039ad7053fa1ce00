"""The searching attack on an unchanged app, whose own evaluation is the attackers' loss."""

import pytest

from flwr_robustcomp.simulations.attacks import Search
from flwr_robustcomp.simulations.scenario.flower_app import PEER
from flwr_robustcomp.simulations.trial.plan import plan
from tests.simulations.trial.tiny_app import losses, run, write_app

CENTRAL = {
    "evaluate_fn=None": 'evaluate_fn=lambda number, arrays: MetricRecord({"loss": task.loss(arrays.to_numpy_ndarrays())})',
    'task.np.save("model.npy", weights)': "(task.loss(weights), {})",
}
SERVERS = {
    "unchanged": {"strategy": "app"},
    "peer": {"strategy": {"name": "app", **PEER}},
    "default": {"strategy": "robust-compressed", "compressor": "arraywise", "downlink": "auto"},
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("server", "central", "old"),
    [("unchanged", False, True), ("peer", True, True), ("default", True, False), ("default", False, False)],
)
def test_the_attackers_foresee_the_apps_evaluation_and_the_app_notices_no_trial(server, central, old, tmp_path, monkeypatch):
    folder = write_app(tmp_path, {"= FedAvg(": "= FedAvgM(server_momentum=0.2, "} | (CENTRAL if central else {}), old=old)
    fields, craft, sent = SERVERS[server] | {"byzantine": 1, "attack": {"name": "search", "partitions": [0]}}, Search.craft, []

    def noted(self, seen, state):
        sent.append((seen.own, seen.oracle.after(craft(self, seen, state)[0])))
        return sent[-1][1].updates, state

    def replayed(self, seen, state):
        own, tried = sent.pop(0)
        assert seen.own.equal(own), "the node's step counter is a global of the app"
        return tried.updates, state

    monkeypatch.setattr(Search, "craft", noted)
    searched = losses(run(folder, **fields))
    nodes_factor = sum((10 + node) * (1 + node**2) for node in range(5)) / 60
    assert sent[-1][1].loss * nodes_factor == pytest.approx(searched[-1], rel=1e-4)
    assert all(ours > honest for ours, honest in zip(searched, losses(run(folder, **SERVERS[server])), strict=True))
    monkeypatch.setattr(Search, "craft", replayed)
    assert losses(run(folder, **fields)) == pytest.approx(searched, rel=1e-12)


def test_a_trial_searches_on_request(tmp_path):
    app = {"path": str(write_app(tmp_path))}
    usual, longer = ([attack.name for attack in plan(app, 5, 1, search=search).suite.attacks] for search in (False, True))
    assert longer == [*usual, "search"]
