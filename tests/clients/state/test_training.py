"""A new run of a series inherits the nodes' state. It keeps their vectors only if it continues the same training."""

import numpy as np
import pytest
from flwr.app import ConfigRecord, Message

from flwr_robustcomp import Checkpointed, configured_mod
from flwr_robustcomp.checkpoints import roll_back
from flwr_robustcomp.clients.mods.momentum import ClientMomentum
from flwr_robustcomp.clients.state.folder import SETTING
from tests.checkpoints.wards import FIRST, superlink
from tests.support.federation import Federation, noise

FEEDBACK = {"compressor.name": "top-k", "compressor.ratio": 0.1, "strategy.trim": 0}


def with_momentum(message, context, call_next):
    return configured_mod(message, context, lambda *inner: ClientMomentum(0.9)(*inner, call_next))


TABLES = [FEEDBACK, FEEDBACK | {"error_feedback": False, "mod": with_momentum}]


def successor(run, table, **options):
    following = Federation(**options, **table)
    following.grid.restore_node_states(run.grid.node_states())
    return following


@pytest.mark.slow
@pytest.mark.parametrize("table", TABLES, ids=["residual", "momentum"])
@pytest.mark.parametrize("start", [0, 7], ids=["the same start", "another start"])
@pytest.mark.parametrize("fraction", [1.0, 0.4])
def test_a_new_run_trains_as_on_fresh_nodes(table, start, fraction):
    (first := Federation(**table)).run(fraction_evaluate=1.0)
    models = [run.run({"w": noise(start)}, fraction_train=fraction) for run in (successor(first, table), Federation(**table))]
    np.testing.assert_array_equal(models[0]["w"], models[1]["w"])


@pytest.mark.slow
@pytest.mark.parametrize("table", TABLES, ids=["residual", "momentum"])
def test_a_new_run_from_the_model_that_was_evaluated_last_goes_on(table):
    model = (first := Federation(**table)).run(rounds=2, fraction_evaluate=1.0)
    np.testing.assert_array_equal(successor(first, table).run(model, rounds=2)["w"], Federation(**table).run()["w"])


@pytest.mark.slow
@pytest.mark.parametrize("table", TABLES, ids=["residual", "momentum"])
def test_a_new_run_that_resumes_a_checkpoint_goes_on(table, tmp_path):
    (first := Federation(**table)).run(rounds=2, wrap=lambda strategy: Checkpointed(strategy, tmp_path))
    resumed = successor(first, table).run(wrap=lambda strategy: Checkpointed(strategy, tmp_path))
    np.testing.assert_array_equal(resumed["w"], Federation(**table).run()["w"])


@pytest.mark.slow
def test_each_run_numbers_its_own_trainings():
    first = Federation(**FEEDBACK)
    first.run(), first.run()
    second = successor(first, FEEDBACK)
    np.testing.assert_array_equal(second.run()["w"], second.run()["w"])


@pytest.mark.parametrize(("to", "keeps"), [(None, True), (1, False), (3, False)])
def test_a_node_drops_its_abandoned_residual_however_late_it_is_asked_again(to, keeps, tmp_path):
    def restart(last, rounds, sites):
        """Start a server on nodes that keep their states, of which these sites are online."""
        run = Federation(**FEEDBACK) if last is None else successor(last, FEEDBACK)
        nodes, run.grid = run.grid, superlink(run.grid, {site: f"site {site}" for site in sites})
        run.run(rounds=rounds, wrap=lambda strategy: Checkpointed(strategy, tmp_path, keep=4))
        run.grid = nodes
        return run

    def has_residual(run, site, round_):
        """Whether a site's reply differs from the one that it would give without its state."""
        request, reply = run.wire["train", round_, site][-1]
        fresh = Federation(**FEEDBACK)
        (other,) = fresh.grid.send_and_receive([Message(request, FIRST + site, "train")])
        return [array.data for array in reply["arrays"].values()] != [array.data for array in other.content["arrays"].values()]

    first = restart(None, 3, range(3))
    roll_back(tmp_path, to)
    last = restart(restart(first, 4, range(2)), 6, range(3))
    assert has_residual(last, 2, 5) == keeps
    assert has_residual(last, 0, 5) and has_residual(last, 2, 6)


def test_a_new_run_removes_the_files_of_the_last_and_keeps_what_privacy_was_spent(tmp_path):
    def with_folder(message, context, call_next):
        context.node_config = {**context.node_config, SETTING: str(tmp_path)}
        context.state.setdefault("robustcomp.privacy", ConfigRecord({"spent": context.run_id}))
        return configured_mod(message, context, call_next)

    (first := Federation(mod=with_folder, **FEEDBACK)).run()
    assert list(tmp_path.glob("*residual*"))
    (second := successor(first, FEEDBACK | {"error_feedback": False}, mod=with_folder)).run()
    assert not list(tmp_path.glob("*residual*"))
    assert {state["robustcomp.privacy"]["spent"] for state in second.grid.node_states().values()} == {first.grid.run.run_id}
