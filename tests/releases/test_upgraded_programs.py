"""With its upgrade step, a program sees what it saw under the release's own code. Without the step it does not."""

import shutil

import pytest
from tests.support.earlier_defences import OF_0_7, STAGES_OF_V4

from tests.releases import programs
from tests.releases.conftest import BESIDE, V1, V2, V2_TRIAL, V3, V4, V5, V6, V7, V8, sample_since

pytestmark = [*BESIDE, pytest.mark.filterwarnings("ignore::DeprecationWarning")]

EXACT, PATIENT = {"table": "downlink.exact = true"}, {"table": "arrivals.straggler_factor = 0"}


def case(release, program, step, **options):
    return pytest.param(release, program, options, step, id="-".join([release, program, *options | step]))


@pytest.mark.parametrize(
    ("name", "program", "options", "step"),
    [
        case(V8, "fixed_rate", {"key": "compressor.bits"}),
        case(V8, "reversing_site", {"table": "strategy.stages.response = false"}),
        case(V8, "aggregated_new_site", {"whole_models": True}),
        case(V8, "drawing_callback", {"seeds_itself": True}),
        case(V7, "new_site", {"table": f'strategy.stages.leniency = "{OF_0_7}"'}),
        case(V7, "silent_attack", {"nan": True}),
        case(V7, "drawing_attack", {"own_generator": True}),
        case(V6, "stopping", {"own_class": True}),
        case(V6, "best_round", {"metric": "loss_seg:min"}),
        case(V6, "recorded_direction", {"better": "higher"}),
        case(V6, "skipping_stage", {"error": "SkippedRound"}),
        case(V5, "skipping", {"raises": False}, phase="train"),
        case(V5, "skipping", {"raises": False}, phase="evaluate"),
        case(V5, "repeatable", {"table": "strategy.seed = 0"}),
        case(V4, "saving", {"in_evaluate_fn": True}, table=STAGES_OF_V4),
        case(V4, "outlying_metric", {"in_function": True}),
        case(V4, "outlying_metric", {"trusted": True}),
        case(V4, "frozen_array", EXACT),
        case(V4, "frozen_array", EXACT, old_api=True),
        case(V4, "stand_ins", {"spent": True}),
        case(V4, "slow_evaluation", {"table": "arrivals.straggler_factor = 200"}),
        case(
            V4,
            "slow_evaluation",
            {"table": "arrivals.deadline = 200\narrivals.straggler_factor = 200"},
            table="arrivals.deadline = 9",
        ),
        case(
            V4,
            "slow_evaluation",
            {"table": "arrivals.deadline = 200\narrivals.straggler_factor = 200"},
            table="arrivals.deadline = 9\narrivals.straggler_factor = 200",
        ),
        case(V4, "rooted", {"table": 'strategy.filters = "fl-trust"'}),
        case(V4, "push_and_pull", PATIENT),
        case(V4, "recommended", {"filters": "loose-clipping+directions+spectral"}),
        case(V3, "outlying_metric", {"in_function": True}),
        case(V3, "second_run", {"new_object": True}),
        case(V3, "large_roster", {"compressed": False}),
        case(V3, "images", {"compressed": False}, shape=[600, 256, 256]),
        case(V3, "short_rows", {"filled": True}),
        case(V3, "old_api_metrics", {"from_all": True}),
        case(V2_TRIAL, "dense_model", {"table": 'downlink = "dense"'}),
        case(V2_TRIAL, "lone_trainer", {"trusted": True}),
        case(V2_TRIAL, "second_start", {"last_model": True}),
        case(V2_TRIAL, "other_mod", {"after": True}),
        case(V2_TRIAL, "files_in_home", {"robustcomp.state_folder": "state"}),
        case(V2, "few_sampled", {"table": "error_feedback = true"}),
        case(V2, "fewer_than_five", {"min_train_nodes": 5}),
        case(V2, "no_examples", {"count": 1}),
        case(V2, "no_examples", {"count": None}),
        case(V2, "straggler", PATIENT),
        case(V2, "claimed_counts", {"function": False}),
        case(V2, "wrapped", {"begin": True}),
        case(V2, "own_loop", {"whole": False}),
        case(V2, "dashboard", {"series": ["accuracy", "nodes/accuracy"]}),
        case(V2, "page", {"rewind": True}),
        case(V2, "resumed_draws", {"by_round": True}),
        case(V2, "private_evaluation", {"arrays": False}),
        case(V2, "private_restart", {"delete": True}),
        case(V2, "images", {"data_format": "channels_last"}, shape=[4, 3, 8, 3]),
        case(V1, "sketch_seed", {"table": "strategy.seed = 0"}),
        case(V1, "signs", {"table": "compressor.plus_zero = true"}),
        case(V1, "low_rank", {"identity": True}),
        case(V1, "cover", {"adversary": "restricted"}),
        case(V1, "config_key", {"key": "robustcomp.compressor"}),
        case(V1, "training_metric", {"senders": programs.NODES}, senders=3),
        case(V1, "training_metric", {"name": "loss"}, name="robustcomp.loss"),
        case(V1, "taken_folder", {"out": "second"}),
    ],
)
def test_the_step_restores_the_result_and_is_needed(running, name, program, options, step):
    former = pytest.approx(running(name).call("run_program", program, options), abs=1e-6)
    assert programs.run(program, options | step) == former
    assert programs.run(program, options) != former


@pytest.mark.parametrize("step", [{}, EXACT], ids=["as it was", "with the step"])
def test_a_resumed_run_takes_the_step_for_frozen_arrays(running, step, tmp_path):
    running(V4).call("run_program", "frozen_array", {"checkpoint": str(tmp_path), "rounds": 2})
    assert programs.run("frozen_array", {"checkpoint": tmp_path} | step) is bool(step)


@pytest.mark.parametrize("step", ["", 'strategy.stages.response = "response"'], ids=["as it was", "with the step"])
def test_a_resumed_run_takes_the_step_for_the_response(running, step, tmp_path):
    running(V8).call("run_program", "reversing_site", {"checkpoint": str(tmp_path), "rounds": 2})
    assert programs.run("reversing_site", {"checkpoint": tmp_path, "table": step, "rounds": 8}) is not bool(step)


@pytest.mark.parametrize(
    ("name", "then", "now", "told"),
    [
        *((name, "", "", []) for name in sample_since(V6)),
        (V8, "bits = 0.25", "compressor.bits = 0.25", []),
        (V8, "bits = 0.25", "bits = 0.25", ["compressor.adaptive = False (now True)"]),
        (V8, "", 'strategy.stages.response = "response"', ["+response')"]),
    ],
)
def test_a_resumed_run_is_told_what_differs_and_nothing_else(running, name, then, now, told, tmp_path, caplog):
    running(name).call("run_program", "resumable", {"table": then, "checkpoint": str(tmp_path), "rounds": 1})
    programs.run("resumable", {"table": now, "checkpoint": tmp_path, "rounds": 2})
    assert caplog.text.count("(now ") == len(told)
    assert all(change in caplog.text for change in told)


@pytest.mark.parametrize("name", [V7, V8])
def test_a_release_goes_on_from_a_copy_of_its_checkpoints_but_not_from_ours(running, name, tmp_path):
    def as_released(folder, **options):
        return running(name).call("run_program", "rooted", {"checkpoint": str(tmp_path / folder), **options})

    as_released("run", rounds=1)
    shutil.copytree(tmp_path / "run", tmp_path / "copy")
    programs.run("rooted", {"checkpoint": tmp_path / "run", "rounds": 2})
    assert as_released("copy") == pytest.approx(as_released("whole"), abs=1e-6)
    assert "refused" in as_released("run")


def test_a_constructed_strategy_sends_the_dense_model_until_it_is_given_the_downlink(running):
    options = {"constructed": True}
    assert running(V2_TRIAL).call("run_program", "dense_model", options) is programs.run("dense_model", options) is True
    assert programs.run("dense_model", options | {"downlink": True}) is False


@pytest.mark.parametrize("name", sample_since(V3))
def test_a_checkpoint_with_a_root_goes_on_with_fl_trust(running, name, tmp_path):
    running(name).call("run_program", "rooted", {"checkpoint": str(tmp_path), "rounds": 2})
    whole = running(name).call("run_program", "rooted", {})
    assert programs.run("rooted", {"checkpoint": tmp_path}) == pytest.approx(whole, abs=1e-6)
