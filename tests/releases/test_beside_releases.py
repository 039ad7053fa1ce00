"""Upgrade steps and checkpoints give the model that the release's own code gives on the `uneven` federation."""

import shutil

import numpy as np
import pytest

from flwr_robustcomp import QuorumError
from flwr_robustcomp.strategies.defence.recorded_chain import CHAIN_OF_0_6
from tests.releases import stored, uneven
from tests.releases.conftest import BESIDE, FILTERS_OF_V3, HERE, PEERS, V1, V2, V2_TRIAL, V3, V4, V5, V6, V9, sample_since
from tests.support.earlier_defences import STAGES_OF_V4

pytestmark = [*BESIDE, pytest.mark.filterwarnings("ignore::DeprecationWarning")]

SAME, OTHER = 1e-5, 1e-3
"""Distances between two models, as shares of the way that the release has moved."""

STAGES = f'strategy.filters = "{FILTERS_OF_V3}"'
STAGES_OF_V5 = STAGES_OF_V4.replace("excess", "excess+extrapolation")
ROOTED_STAGES_OF_V5 = STAGES_OF_V5.replace("opposition", "learnt-weights")
STAGES_OF_V6 = f'strategy.filters = "{CHAIN_OF_0_6}"'
FL_TRUST = 'strategy.filters = "fl-trust"'
NAMED_STAGES = STAGES.replace("strict-", "")
RECIPE = 'strategy.filters = "loose-clipping+directions+spectral"'
ANY_MOMENTUM = "strategy.stages.catch-up.cancelling = 100"
EXACT, DENSE = "downlink.exact = true", 'downlink = "dense"'
DRIVE, IDENTITY = 'compressor = "drive"', 'compressor = "identity"'
TOP_K = 'compressor = { name = "top-k", ratio = 0.1 }'
QSGD = 'compressor = { name = "qsgd", coding = "fixed" }'
NON_ZEROS = 'compressor = { name = "non-zeros", values = "drive" }'
EXAMPLES, TRIM = 'strategy.weighting = "examples"', "strategy.trim = 2"
THRESHOLD, NO_FEEDBACK = 'strategy = { name = "norm-threshold", trim = 2 }', "error_feedback = false"

ALWAYS = list(range(20))
FAILING, LONG = {"failing": [[3], ALWAYS]}, {"long": [[2], ALWAYS]}
DECLARED = [{"examples": size} for size in uneven.SIZES]


def case(name, release, *values, **options):
    return pytest.param(release, *values, options, id=f"{release}-{name}")


def then(side, lines, **options):
    return uneven.moved(side.call("train_uneven", "\n".join(lines), options))


def now(lines, **options):
    """Train with these lines of a run config; of two lines with the same key, the later holds."""
    table = "\n".join({line.split()[0]: line for line in lines}.values())
    return uneven.moved(uneven.run(stored.run_config(table), **options))


def distance(ours, theirs):
    return np.linalg.norm(ours - theirs) / np.linalg.norm(theirs)


@pytest.mark.parametrize(
    ("name", "lines", "steps", "options"),
    [
        case("stages", V6, [], [ANY_MOMENTUM, STAGES_OF_V6], faults=FAILING | LONG),
        case("sampling", V6, [DENSE], [ANY_MOMENTUM, STAGES_OF_V6], strategy="Sampling"),
        case("stages", V5, [], [STAGES_OF_V5], faults=FAILING | LONG),
        case("sampling", V5, [DENSE], [STAGES_OF_V5], strategy="Sampling"),
        case("root", V5, [], [ROOTED_STAGES_OF_V5], root=0.4, faults=FAILING),
        case("root and a long update", V5, [IDENTITY], [ROOTED_STAGES_OF_V5], root=0.4, faults=LONG),
        case("sampling", V4, [DENSE], [STAGES_OF_V4], strategy="Sampling"),
        case("root", V4, [], [FL_TRUST], root=0.4, faults=FAILING),
        case("root and a long update", V4, [IDENTITY], [FL_TRUST], root=0.4, faults=LONG),
        case("root and optimiser", V4, [DENSE], [FL_TRUST], root=0.4, strategy="FedAdam"),
        case("stages", V3, [], [EXACT, STAGES], faults=FAILING),
        case("six nodes", V3, [DENSE], [STAGES], nodes=6),
        case("idle nodes", V3, [], [EXACT, STAGES], faults={"idle": [ALWAYS[2:], [2]]}),
        case("roster", V3, [], [EXACT, STAGES], roster=DECLARED),
        case("optimiser", V3, [], [EXACT, STAGES], strategy="FedAdam"),
        case("own mean", V3, [DENSE], [STAGES], strategy="Reading"),
        case("metrics function", V3, [IDENTITY], [STAGES], strategy="Damped"),
        case("rounded zeros", V3, [QSGD, NAMED_STAGES], [STAGES]),
        case("first model", V3, [], [EXACT], strategy="FedMedian"),
        case("drive", V3, [DRIVE], [RECIPE], faults=FAILING),
        case("top-k", V3, [TOP_K], [RECIPE], faults=FAILING),
        case(
            "quarantine",
            V3,
            [IDENTITY, RECIPE, TRIM],
            ["policy.quarantine_after = 3"],
            faults={"malformed": [[3], [1, 2, 3]]},
            rounds=4,
        ),
        case("privacy", V3, [IDENTITY], ["policy.quorum = 1.0"], strategy="private", faults={"failing": [[3], [2]]}),
        case("drive", V2_TRIAL, [TRIM], [RECIPE, DRIVE], faults=FAILING),
        case("identity", V2_TRIAL, [IDENTITY], [RECIPE]),
        case("median", V2_TRIAL, ['strategy.rule = "median"'], [DRIVE]),
        case("zeros", V2, [], [RECIPE, NON_ZEROS]),
        case("screen", V2, ["strategy.trim = 0"], [RECIPE, NON_ZEROS, "strategy.length_screen = 5"], faults=LONG),
        case("feedback", V1, [THRESHOLD, 'compressor = { name = "top-k", k = 999 }'], [NO_FEEDBACK]),
        case(
            "filters",
            V1,
            [IDENTITY, 'strategy = "robust-compressed"'],
            ['strategy = { trim = 0, filters = "spectral", length_screen = 0 }'],
            faults=LONG,
        ),
        *(
            case(
                name,
                V1,
                [THRESHOLD, f'compressor = "{name}"'],
                [NO_FEEDBACK, f'compressor = {{ name = "{name}", {former} }}'],
                faults=FAILING | {"headless": [ALWAYS, ALWAYS]},
            )
            for name, former in [
                ("qsgd", "levels = 16, contraction = true, bucket = 0"),
                ("tern-grad", "contraction = true, bucket = 0"),
                ("l1-sign", "plus_zero = true"),
            ]
        ),
    ],
)
def test_the_steps_give_the_former_model_and_the_last_is_needed(running, name, lines, steps, options):
    changelog = (HERE.parents[1] / "CHANGELOG.md").read_text("utf-8")
    assert all(f"`{step}`" in changelog for step in steps)
    former = then(running(name), lines, **options)
    assert distance(now(lines + steps, **options), former) < SAME
    assert distance(now(lines + steps[:-1], **options), former) > OTHER


@pytest.mark.parametrize(("name", "stages"), [(V4, STAGES_OF_V4), (V5, STAGES_OF_V5)], ids=[V4, V5])
def test_a_sparse_compressor_needs_the_former_stages_without_coordinate_clipping(running, name, stages):
    lines, options = [DENSE, TOP_K], {"strategy": "Sampling"}
    former = then(running(name), lines, **options)
    assert distance(now([*lines, stages.replace("+coordinate-clipping", "")], **options), former) < SAME
    assert distance(now([*lines, stages], **options), former) > OTHER
    assert distance(now(lines, **options), former) > OTHER


def test_equal_weighting_gives_the_former_weights(running):
    lines = [IDENTITY, "strategy.trim = 0"]
    former = then(running(V3), lines, strategy="Reading")
    assert distance(now([*lines, 'strategy.weighting = "equal"'], strategy="Reading"), former) < SAME
    assert distance(now(lines, strategy="Reading"), former) > OTHER


def test_a_roster_gives_what_believed_sizes_gave(running):
    former = then(running(V3), [IDENTITY, EXAMPLES])
    assert distance(now([IDENTITY, STAGES], roster=DECLARED), former) < SAME
    assert distance(now([IDENTITY, STAGES, EXAMPLES], roster=DECLARED), former) > OTHER


def test_our_step_gives_what_a_stock_optimiser_gave(running):
    ours = now([IDENTITY, STAGES, 'step = { name = "momentum", beta = 0.5 }'], strategy="FedAvg")
    assert distance(ours, former := then(running(V3), [IDENTITY], strategy="FedAvgM")) < SAME
    assert distance(now([IDENTITY, STAGES], strategy="FedAvg"), former) > OTHER


def test_fed_avg_gives_what_a_replaced_rule_gave(running):
    former = then(running(V2_TRIAL), [], strategy="FedMedian")
    assert distance(now([DRIVE, RECIPE], strategy="FedAvg"), former) < SAME
    assert distance(now([DRIVE, RECIPE], strategy="FedMedian"), former) > OTHER


def test_a_count_gives_what_a_fraction_of_the_replies_gave(running):
    former = then(running(V2_TRIAL), [IDENTITY], faults=FAILING)
    assert distance(now([IDENTITY, RECIPE, TRIM], faults=FAILING), former) < SAME
    assert distance(now([IDENTITY, RECIPE], faults=FAILING), former) > OTHER


def test_a_private_run_outlasts_a_failing_node_unless_the_quorum_needs_it(running):
    lines, options = [IDENTITY, "policy.patience = 4"], {"strategy": "private", "faults": FAILING, "rounds": 5}
    assert np.corrcoef(now(lines, **options), then(running(V3), lines, **options))[0, 1] > 0.8
    with pytest.raises(QuorumError):
        now([*lines, "policy.quorum = 1.0"], **options)


@pytest.mark.parametrize(
    ("name", "lines", "options"),
    [
        *(case("default", name, [], faults=FAILING) for name in sample_since(V6)),
        *(case("root", name, [], root=0.4) for name in sample_since(V6)),
        case("default", V5, [], faults=FAILING),
        case("sampling", V5, [DENSE], strategy="Sampling"),
        case("sparse", V5, [DENSE, TOP_K]),
        case("root", V5, [], root=0.4),
        case("default", V4, [], faults=FAILING),
        case("sampling", V4, [DENSE], strategy="Sampling"),
        case("named stages", V4, [DENSE, NAMED_STAGES, EXAMPLES]),
        case("own mean", V4, [], strategy="Reading"),
        case("optimiser", V4, [], strategy="FedAdam"),
        case("privacy", V4, [], strategy="private", faults=FAILING),
        case("default", V3, []),
        case("named stages", V3, [DENSE, NAMED_STAGES, EXAMPLES], faults=FAILING),
        case("optimiser", V3, [DENSE], strategy="FedAdam", faults=FAILING | LONG),
        case("own mean", V3, [], strategy="Reading"),
        case("rule", V3, [], strategy="MultiKrum"),
        case("privacy", V3, [], strategy="private"),
        case("drive", V3, [DRIVE], faults=FAILING),
        case("sizes", V2_TRIAL, [EXAMPLES, TRIM], faults=FAILING),
        case("rule", V2_TRIAL, [], strategy="FedMedian"),
        case("default", V2, []),
    ],
)
def test_a_checkpoint_ends_where_the_release_ends_even_if_it_stops_again(running, name, lines, options, tmp_path):
    then(running(name), lines, rounds=1, checkpoint=str(tmp_path), **options)
    steps = [ANY_MOMENTUM] if name in sample_since(V6) and name not in PEERS else []
    for rounds in (2, 3):
        resumed = now(lines + steps, rounds=rounds, checkpoint=tmp_path, **options)
    most = SAME if name in PEERS or DENSE in lines else 0.01  # an earlier run goes on with today's downlink
    assert distance(resumed, then(running(name), lines, rounds=3, **options)) < most


def test_0_9_0_goes_on_from_the_copy_of_a_checkpoint_that_we_have_resumed(running, tmp_path):
    then(running(V9), [], rounds=1, checkpoint=str(tmp_path / "run"))
    copy = shutil.copytree(tmp_path / "run", tmp_path / "copy")
    now([], rounds=2, checkpoint=tmp_path / "run")
    assert distance(then(running(V9), [], rounds=3, checkpoint=str(copy)), then(running(V9), [], rounds=3)) < SAME
