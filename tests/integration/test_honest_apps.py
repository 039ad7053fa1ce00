"""Honest apps behave as under plain Flower. Each row is an app of `honest_apps`, with the settings that it runs under."""

from collections.abc import Callable
from itertools import product
from typing import NamedTuple

import pytest
from flwr.server.strategy import FedAvg as OldFedAvg
from flwr.serverapp.strategy import FedAdam, FedAvg, FedAvgM, FedMedian, FedYogi

from flwr_robustcomp import (
    Arraywise,
    Decompressed,
    DecompressedFit,
    Downlink,
    Drive,
    Identity,
    OldStrategy,
    RobustCompressed,
    Settings,
)
from tests.integration.honest_apps import idle, scales
from tests.integration.honest_apps.app import OldApiRun, Run, old_options
from tests.integration.honest_apps.generated import equals_fedavg_with_its_metrics, follows_fedavg, generated, learns
from tests.integration.honest_apps.overrides import OVERRIDES, overriding
from tests.support.effort import effort, in_turn
from tests.support.federation import SHAPE

DEFAULT = {}
UNDEFENDED = {"strategy": "fed-avg"}
NO_TRIM = {"strategy.trim": 0}
BY_ARRAY = {"granularity": "array"}
FEEDBACK = {"error_feedback": True}
IDENTITY = {"compressor": "identity"}
DRIVE = {"compressor": "drive"}
TOP_K = {"compressor.name": "top-k", "compressor.ratio": 0.1}
EXACT_DOWN = {"downlink.exact": True}

SEEDS = range(effort(4, 40))
AXES = [(SHAPE, 0), (SHAPE, 1), ((3, 3, 48, 64), 3), ((8, 48, 64), 1)]
IDLE_LINES = [(0.95, 0, 1), (0.999, 1, 1), (0.97, 1, 4)]
BASES = [
    (FedAvg, "float16"),
    (FedAvg, "float32"),
    (FedAvgM, "float16"),
    (FedAvgM, "float64"),
    (FedAdam, "float32"),
    (FedYogi, "float64"),
]


def subclassed(**options):
    """Derive the app's strategy from `RobustCompressed`, in the place of the two lines."""
    return lambda app: app.strategy(RobustCompressed, **options)


def decompressed(**options):
    return lambda app: Decompressed(app.strategy(), **options)


def old_robust(app):
    first = old_options(app)["initial_parameters"]
    robust = RobustCompressed(compressor=Drive(), fraction_evaluate=0.0, min_available_nodes=app.nodes)
    return OldStrategy(robust, initial_parameters=first)


def old_decompressed(app):
    return DecompressedFit(OldFedAvg(**old_options(app), min_available_clients=app.nodes), compressor=Drive())


def by_hand(seed, compressor, downlink, **defence):
    options = {"compressor": compressor, "downlink": downlink}
    return subclassed(**options, **defence) if seed % 2 else decompressed(**options)


class Row(NamedTuple):
    make: Callable
    arguments: tuple = ()
    settings: dict = DEFAULT
    protect: Callable | None = None
    runner: type = Run

    def __str__(self):
        arguments = [getattr(argument, "__name__", str(argument)) for argument in self.arguments]
        return " ".join([self.make.__name__, *arguments, *(f"{key}={value}" for key, value in self.settings.items())])


AS_FEDAVG = {"trim": 0, "weighting": "examples"}

TABLE = [
    # Scales.
    *(Row(scales.arrays_of_all_scales, (seed,), each) for seed, each in enumerate([DEFAULT, BY_ARRAY, UNDEFENDED])),
    Row(scales.small_model, (), NO_TRIM),
    Row(scales.small_head),
    *(Row(scales.fitted_at_once, (kind,), NO_TRIM) for kind in ("logarithms", "raw features")),
    *(Row(scales.solved_in_one_round, (0.03,), each) for each in (DEFAULT, FEEDBACK)),
    Row(scales.solved_in_one_round, (0.5,), {"compressor.bits": 1}),
    *(Row(scales.adams_moments, (False,), each) for each in (DEFAULT, UNDEFENDED, BY_ARRAY)),
    *(Row(scales.adams_moments, (True,), each | EXACT_DOWN) for each in (NO_TRIM, UNDEFENDED, NO_TRIM | BY_ARRAY)),
    *(Row(scales.shrinking_variance, (size, 1e-9)) for size in (3, 3000)),
    *(Row(scales.shrinking_variance, (size, 0.01), {"step": "momentum"}) for size in (3, 3000)),
    Row(scales.bias_that_begins_positive),
    *(Row(scales.few_small_lines, case) for case in product([1, 3, 6, *range(100, effort(102, 140))], [0, 1])),
    *(Row(scales.fine_tuned_small_units, case) for case in AXES),
    *(Row(scales.scaler_in_each_nodes_units, (seed,)) for seed in SEEDS),
    Row(scales.one_trained_column, (), {"bits": "auto"}),
    *(Row(scales.integers, (dtype,)) for dtype in ("int8", "uint8", "int16", "int32", "int64", "bool")),
    # Parts that rest.
    *(Row(idle.body_frozen_later, (), each) for each in (DEFAULT, FEEDBACK, DRIVE, TOP_K)),
    Row(idle.dead_filters),
    *(Row(idle.untrained_slices, (*case, decay)) for case in [*AXES, ((3, 3, 48, 64), 2)] for decay in (1.0, 1 - 1e-6)),
    Row(idle.model_from_zero),
    Row(idle.layer_from_zero),
    Row(idle.layer_from_zero_beside_dead_channels),
    Row(idle.codebook, (0.46,), UNDEFENDED),
    Row(idle.codebook, (0.86,), UNDEFENDED | {"bits": "auto"}),
    Row(idle.codebook, (0.1,), UNDEFENDED | {"bits": 1}),
    Row(idle.codebook, (0.46,), UNDEFENDED | BY_ARRAY),
    *(Row(idle.moving_sums_and_counts, case) for case in IDLE_LINES),
    *(Row(idle.moving_average, case) for case in IDLE_LINES),
    *(Row(idle.noisy_moving_average, case) for case in IDLE_LINES),
    *(
        Row(idle.rare_rows, case, each)
        for case in product(idle.PENALTIES, ["interleaved", "in blocks"], [5, 20])
        for each in (DEFAULT, IDENTITY)
    ),
    Row(idle.rare_rows, ("weak decay", "only node 0", 5)),
    *(Row(idle.summed_changes, (shape, 1e-5), NO_TRIM) for shape in (SHAPE, (10, 20))),
    *(Row(idle.summed_changes, (shape, 0.02)) for shape in (SHAPE, (10, 20))),
    # Zeros.
    *(Row(idle.common_mask, case) for case in product(SEEDS, [FedAvg, FedAdam, FedMedian, idle.Reading])),
    Row(idle.common_mask, (1, FedAvg), runner=OldApiRun),
    *(Row(idle.pruned_and_regrown, (seed,)) for seed in SEEDS),
    Row(idle.own_masks_from_zero),
    *(Row(idle.own_masks, (seed,)) for seed in SEEDS),
    Row(idle.mean_over_holders),
    # The app's own code.
    *(Row(overriding, (override, *base), NO_TRIM | {"policy.patience": 4}) for override in OVERRIDES for base in BASES),
    *(
        Row(generated, (seed, equals_fedavg_with_its_metrics), IDENTITY, protect)
        for seed in range(effort(7, 15))
        for protect in (subclassed(compressor=Identity(), **AS_FEDAVG), decompressed(compressor=Identity()))
    ),
    *(
        Row(generated, (seed, learns), DRIVE, by_hand(seed + 1, Drive(), downlink))
        for seed, downlink in in_turn(range(100, effort(109, 120)), [Downlink(), Downlink(1), None])
    ),
    *(
        Row(
            generated, (seed, follows_fedavg, 700), DEFAULT, by_hand(seed, Arraywise(), Settings().make_downlink(), **AS_FEDAVG)
        )
        for seed in range(300, effort(310, 330))
    ),
    *(
        Row(generated, (seed, learns), DRIVE, protect, OldApiRun)
        for seed, protect in in_turn(range(200, 206), [old_decompressed, old_robust])
    ),
]


@pytest.mark.slow
@pytest.mark.parametrize("row", TABLE, ids=str)
def test_an_honest_app_behaves_as_under_plain_flower(row):
    app = row.make(*row.arguments)
    run = row.runner(app, row.settings, row.protect)
    assert not any(report.rejected or report.late or report.resent for report in run.reports)
    assert app.skips_rounds or not any(report.skipped for report in run.reports)
    assert all(list(model) == list(app.start) for model in run.all_models)
    app.check(run)
