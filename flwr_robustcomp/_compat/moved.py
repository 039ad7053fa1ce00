"""An import hook that redirects the module paths of earlier releases to the current modules. Only 0.1.0 paths warn."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType

from flwr_robustcomp._compat import pickles
from flwr_robustcomp._compat.deprecation import FORMER_MODULES, REMOVED_NAMES, removed_names, warn

__all__ = ["MOVED", "install"]

_PREFIX = "flwr_robustcomp."

MOVED = {
    "buffers": "packing.buffers",
    "bundles": "protocol.bundling",
    "callers": "flower.callers",
    "checkpoints.archive": "checkpoints.snapshot",
    "checkpoints.format_1": "checkpoints.snapshot",
    "checkpoints.node_states": "checkpoints.resumption",
    "checkpoints.strategy_state": "checkpoints.resumption",
    "clients.attack": "clients.attacks.base",
    "clients.backdoor": "clients.attacks.labels",
    "clients.client_momentum": "clients.mods.momentum",
    "clients.compression_mod": "clients.mods.compression",
    "clients.cubic": "clients.second_order.cubic",
    "clients.error_feedback": "clients.mods.compression",
    "clients.expansion": "clients.second_order.expansion",
    "clients.filed_arrays": "clients.state.folder",
    "clients.gaussian_noise": "clients.attacks.updates",
    "clients.kept_estimate": "clients.state.estimate",
    "clients.krylov": "clients.second_order.cubic",
    "clients.label_attack": "clients.attacks.labels",
    "clients.local_privacy": "clients.mods.local_privacy",
    "clients.newton": "clients.second_order.newton",
    "clients.node_vector": "clients.state.node_vector",
    "clients.page": "clients.mods.page",
    "clients.privacy": "clients.mods.flower_privacy",
    "clients.privacy_ledger": "clients.state.privacy_ledger",
    "clients.saving": "clients.exchange",
    "clients.scaling": "clients.attacks.updates",
    "clients.schedule": "clients.attacks.base",
    "clients.state_folder": "clients.state.folder",
    "clients.update_attack": "clients.attacks.updates",
    "clients.zero": "clients.attacks.updates",
    "compressors.as_values": "compressors.non_zeros",
    "compressors.bits": "compressors.coding.bits",
    "compressors.bucket_values": "compressors.ops.buckets",
    "compressors.buckets": "compressors.ops.buckets",
    "compressors.coded_levels": "compressors.coding.levels",
    "compressors.columns": "compressors.ops.columns",
    "compressors.count_sketch": "compressors.ops.count_sketch",
    "compressors.dots": "compressors.ops.products",
    "compressors.eden_cells": "compressors.eden",
    "compressors.eden_levels": "compressors.eden",
    "compressors.entropy": "compressors.coding.entropy",
    "compressors.factorization": "compressors.low_rank",
    "compressors.fixed_levels": "compressors.coding.levels",
    "compressors.form": "_compat.mixins",
    "compressors.lanes": "compressors.coding.rans",
    "compressors.level_entries": "compressors.coding.levels",
    "compressors.levels": "compressors.coding.levels",
    "compressors.magnitudes": "compressors.ops.buckets",
    "compressors.masked_form": "compressors.masked_drive",
    "compressors.nested": "compressors.coding.nested",
    "compressors.non_zero_columns": "compressors.non_zeros",
    "compressors.norms": "compressors.ops.norms",
    "compressors.older_levels": "compressors.coding.legacy",
    "compressors.older_positions": "compressors.coding.legacy",
    "compressors.older_signs": "compressors.coding.legacy",
    "compressors.pieces": "compressors.ops.signs",
    "compressors.positions": "compressors.coding.positions",
    "compressors.products": "compressors.ops.products",
    "compressors.queries": "_compat.mixins",
    "compressors.rotated": "compressors._rotated",
    "compressors.rotated_signs": "compressors.ops.hadamard",
    "compressors.rotation": "compressors.ops.hadamard",
    "compressors.rounding": "compressors.ops.buckets",
    "compressors.scaled_blocks": "compressors._rotated",
    "compressors.segments": "compressors.masked_drive",
    "compressors.selection": "compressors._sparse",
    "compressors.sign_bits": "compressors.sign",
    "compressors.sign_counts": "compressors.ops.signs",
    "compressors.sign_dots": "compressors.ops.signs",
    "compressors.sign_pairs": "compressors.ops.signs",
    "compressors.sign_sums": "compressors.ops.signs",
    "compressors.sparse_products": "compressors.ops.sparse",
    "compressors.sparse_sums": "compressors.ops.sparse",
    "compressors.sparsified": "compressors._sparse",
    "compressors.sparsity": "compressors._sparse",
    "compressors.sums": "compressors.ops.norms",
    "compressors.support": "compressors.coding.support",
    "compressors.ternary": "compressors.coding.ternary",
    "compressors.tunstall": "compressors.coding.positions",
    "compressors.values": "compressors.coding.values",
    "compressors.words": "compressors.coding.rans",
    "downlink.form": "downlink.config",
    "estimates": "protocol.ef21_estimate",
    "files": "_internal.files",
    "filters.adaptive_clipping": "filters.clipping",
    "filters.directions": "filters.spectral",
    "filters.loose_clipping": "filters.clipping",
    "filters.mean_shift": "filters.sign_guard",
    "filters.norm_clipping": "filters.clipping",
    "filters.scatter": "filters.vectors",
    "filters.specimen": "filters.vectors",
    "layout": "packing.layout",
    "observers.meters": "observers.instruments",
    "old_api": "protocol.old_api_records",
    "one_slot": "_internal.one_slot",
    "privacy_budget": "privacy.accountant",
    "rules.mean": "rules.base",
    "rules.median": "rules.trimmed_mean",
    "rules.trimming": "rules.trimmed_mean",
    "simulations.attacks.bounce": "simulations.attacks.over_time",
    "simulations.attacks.cancelling_pairs": "simulations.attacks.outliers",
    "simulations.attacks.clip_aware": "simulations.attacks.against_norms",
    "simulations.attacks.cliques": "simulations.attacks.against_spectral",
    "simulations.attacks.cluster_mimic": "simulations.attacks.against_spectral",
    "simulations.attacks.decoys": "simulations.attacks.against_spectral",
    "simulations.attacks.drift": "simulations.attacks.over_time",
    "simulations.attacks.hidden_tails": "simulations.attacks.against_coordinates",
    "simulations.attacks.inner_product": "simulations.attacks.published",
    "simulations.attacks.known_round": "simulations.attacks.colluding_grid",
    "simulations.attacks.lengths": "simulations.attacks.search",
    "simulations.attacks.little_is_enough": "simulations.attacks.published",
    "simulations.attacks.mimic": "simulations.attacks.published",
    "simulations.attacks.min_max": "simulations.attacks.published",
    "simulations.attacks.most_agreed_sign_flip": "simulations.attacks.against_coordinates",
    "simulations.attacks.residual_pumping": "simulations.attacks.over_time",
    "simulations.attacks.rod": "simulations.attacks.outliers",
    "simulations.attacks.rod_with_residuals": "simulations.attacks.outliers",
    "simulations.attacks.slow_drift": "simulations.attacks.over_time",
    "simulations.attacks.spike": "simulations.attacks.against_norms",
    "simulations.attacks.spread": "simulations.attacks.against_spectral",
    "simulations.attacks.swamp": "simulations.attacks.outliers",
    "simulations.attacks.under_eigenvalue": "simulations.attacks.against_spectral",
    "simulations.attacks.under_threshold": "simulations.attacks.against_norms",
    "simulations.attacks.unseen": "simulations.attacks.search",
    "simulations.attacks.variables": "strategies.flower.variables",
    "simulations.attacks.warm_up": "simulations.attacks.over_time",
    "simulations.problems.resnet": "simulations.problems.models",
    "simulations.problems.root_sample": "simulations.problems.base",
    "simulations.problems.second_order_step": "simulations.problems.training",
    "simulations.records.curves": "records.curves",
    "simulations.records.record": "records.record",
    "simulations.records.record_lines": "records.schema",
    "simulations.records.round_record": "records.round_record",
    "simulations.records.scalars": "records.tensorboard",
    "simulations.records.tensorboard": "records.tensorboard",
    "simulations.records.traffic": "records.traffic",
    "simulations.report.canvas": "charts.canvas",
    "simulations.report.charts": "charts.specs",
    "simulations.report.expense": "simulations.report.page",
    "simulations.report.fates": "charts.fates",
    "simulations.report.heat_chart": "simulations.report.heatmap",
    "simulations.report.library": "charts.library",
    "simulations.report.names": "charts.labels",
    "simulations.report.palette": "charts.palette",
    "simulations.report.series": "charts.series",
    "simulations.report.topics": "simulations.report.page",
    "simulations.report.unlikeness": "simulations.report.filtering",
    "simulations.scenario.coverage": "simulations.scenario.setup",
    "simulations.scenario.inner_mods": "simulations.scenario.setup",
    "simulations.scenario.privacy": "simulations.scenario.setup",
    "simulations.scenario.root": "simulations.scenario.setup",
    "spans": "packing.spans",
    "stock": "settings.configured_strategy",
    "strategies.aggregation": "strategies.core.next_model",
    "strategies.byz_ef21": "strategies.research.byz_ef21",
    "strategies.collector": "strategies.server.collector",
    "strategies.compressed": "strategies.base",
    "strategies.damped_newton": "strategies.server_step",
    "strategies.decoding": "strategies.hosting.decoding",
    "strategies.defence.attachments": "strategies.hosting.attachments",
    "strategies.defence.clipping": "strategies.defence.earlier.clipping",
    "strategies.defence.earlier.agreement": "strategies.defence.agreement",
    "strategies.defence.earlier.probation": "strategies.defence.probation",
    "strategies.defence.extrapolation": "strategies.defence.earlier.extrapolation",
    "strategies.defence.former": "strategies.defence.earlier.former",
    "strategies.defence.learnt_weights": "strategies.defence.earlier.learnt_weights",
    "strategies.defence.lengths": "strategies.defence.earlier.lengths",
    "strategies.defence.root_measures": "strategies.root.measures",
    "strategies.defence.root_witness": "strategies.root.witness",
    "strategies.defence.stages": "strategies.defence.filter_chain",
    "strategies.defence.weighting": "stages",
    "strategies.defended": "strategies.hosting.decoding",
    "strategies.dense_aggregation": "strategies.hosting.dense_aggregation",
    "strategies.downlink.debts": "strategies.downlink.nodes",
    "strategies.downlink.sent": "strategies.downlink.contents",
    "strategies.downlink.shot": "strategies.downlink.contents",
    "strategies.downlink.traffic": "strategies.downlink.outgoing",
    "strategies.fed_nl": "strategies.research.fed_nl",
    "strategies.filtering": "strategies.core.filtering",
    "strategies.flower.inner": "strategies.flower.builtin",
    "strategies.guarantee": "strategies.core.guarantee",
    "strategies.handed": "strategies.hosting.handed",
    "strategies.kept_state": "strategies.base",
    "strategies.length_screen": "strategies.core.filtering",
    "strategies.metric_names": "_internal.metric_names",
    "strategies.next_model": "strategies.core.next_model",
    "strategies.node_momentum": "strategies.research.node_momentum",
    "strategies.node_vectors": "strategies.research.node_vectors",
    "strategies.nodes.drop_watch": "strategies.nodes.diagnostics",
    "strategies.nodes.enough_nodes": "strategies.nodes.sampling",
    "strategies.nodes.failing_alike": "strategies.nodes.diagnostics",
    "strategies.nodes.findings": "strategies.nodes.symptom_tracker",
    "strategies.nodes.memory": "strategies.core.memory",
    "strategies.nodes.roster_watch": "strategies.nodes.diagnostics",
    "strategies.nodes.step_watch": "strategies.nodes.diagnostics",
    "strategies.old_api.alike_metrics": "strategies.old_api.decompressed_fit",
    "strategies.old_api.available_clients": "strategies.old_api.replies",
    "strategies.options": "strategies.base",
    "strategies.outcome_checks": "strategies.core.round",
    "strategies.packed_strategy": "strategies.server.packed_strategy",
    "strategies.packed_sum": "strategies.core.next_model",
    "strategies.remembering": "_compat.mixins",
    "strategies.replies.bit_rate": "strategies.bits.rate",
    "strategies.replies.overflow": "strategies.replies.inbox",
    "strategies.replies.reading": "strategies.bits.statistics",
    "strategies.replies.reply_size": "strategies.replies.common",
    "strategies.replies.requests": "strategies.replies.receiver",
    "strategies.replies.savings": "strategies.bits.savings",
    "strategies.replies.subspaces": "strategies.bits.subspaces",
    "strategies.replies.timing": "strategies.replies.common",
    "strategies.replies.update": "strategies.replies.common",
    "strategies.resumable": "_compat.mixins",
    "strategies.root.reputation": "strategies.defence.earlier.root_reputation",
    "strategies.round": "strategies.core.round",
    "strategies.rule_checks": "strategies.core.filtering",
    "strategies.sketch": "strategies.core.sketch",
    "strategies.sort_norm": "strategies.replies.sort_norm",
    "strategies.streaming.downloads": "strategies.streaming.grid",
    "strategies.streaming.overdue": "strategies.streaming.grid",
    "strategies.streaming.passing_grid": "flower.grids",
    "strategies.streaming.patience": "strategies.streaming.arrivals",
    "strategies.streaming.streaming_grid": "strategies.streaming.grid",
    "strategies.transport": "strategies.server.transport",
    "strategies.trusted_root": "strategies.root.trusted_root",
    "strategies.vector_memory": "strategies.research.node_vectors",
    "strategies.weighting": "strategies.core.filtering",
    "strategies.words": "strategies.report",
    "tables": "_internal.tables",
    "testing.payload": "testing.compressor",
    "testing.samples": "testing.promise",
    "theory.both_ways": "theory.research.both_ways",
    "theory.delayed_momentum": "theory.research.delayed_momentum",
    "theory.learnt_hessians": "theory.research.learnt_hessians",
    "theory.node_estimates": "theory.research.node_estimates",
    "theory.primal_feedback": "theory.research.primal_feedback",
    "theory.privacy_budget": "privacy.accountant",
    "theory.server_momentum": "theory.research.server_momentum",
    "theory.trimmed_cubic": "theory.research.trimmed_cubic",
    "theory.trimmed_newton": "theory.research.trimmed_newton",
    "theory.variance_reduction": "theory.research.variance_reduction",
}
"""Module paths of earlier releases, mapped to their current paths."""

_SUCCESSORS = {"strategies.account": "strategies.nodes.history", "strategies.norm_filter": "filters.Norm"}
"""The replacement that a deprecation warning recommends, for each old module path that redirects into `_compat`."""


class _Compatible(SourceFileLoader):
    """Module loader that adds backward compatibility after import: aliases for removed names, and support for old pickles."""

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        vars(module).update(removed_names(self.name.removeprefix(_PREFIX)))
        pickles.prepare(module)


class _Redirect(MetaPathFinder, Loader):
    def find_spec(self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if not fullname.startswith(_PREFIX):
            return None
        name = fullname.removeprefix(_PREFIX)
        if name in MOVED or name in FORMER_MODULES:
            return ModuleSpec(fullname, self)
        has_changed = name in REMOVED_NAMES or name in pickles.UPGRADES or name in pickles.PLACEHOLDERS
        spec = PathFinder.find_spec(fullname, path) if has_changed else None
        if spec is not None and isinstance(spec.loader, SourceFileLoader):
            spec.loader = _Compatible(fullname, spec.loader.path)
        return spec

    def exec_module(self, module: ModuleType) -> None:
        path = module.__name__.removeprefix(_PREFIX)
        if path in FORMER_MODULES:
            warn(module.__name__, _PREFIX + _SUCCESSORS.get(path, FORMER_MODULES[path]))
        target = importlib.import_module(_PREFIX + (MOVED | FORMER_MODULES)[path])
        vars(target).update(removed_names(path))
        # The import system returns whatever `sys.modules` holds afterwards.
        sys.modules[module.__name__] = target


def install() -> None:
    """Install the import hook that keeps the module paths of earlier releases importable."""
    sys.meta_path.insert(0, _Redirect())
