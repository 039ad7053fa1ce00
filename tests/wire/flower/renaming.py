"""Imitates a Flower that has renamed private names, by misspelling them in this package while it is imported.

Flower itself stays whole, as it would after a real renaming, and this works for modules and protobuf fields too.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Collection
from importlib.machinery import SourceFileLoader
from pathlib import Path

__all__ = ["LIMITS", "PRIVATE", "pattern_of", "rename"]

LIMITS = "without a size limit"

PRIVATE: dict[str, tuple[str, ...]] = {
    **dict.fromkeys(
        (
            *("inflatable_object", "get_object_body", "get_object_head_values_from_object_content"),
            *("inflatable_protobuf_utils", "make_confirm_message_received_fn_protobuf", "make_pull_object_fn_protobuf"),
            *("inflatable_utils", "inflate_object_from_contents", "pull_objects", "backoff_cap"),
            *("_client|_grpc_stub", r"grid\.node", "PullMessages", "PullObject", "ConfirmMessageReceived"),
            *("messages_list", "object_available", "object_content", "ArrayChunk", "arraychunk_ids"),
        ),
        (LIMITS,),
    ),
    **dict.fromkeys(("children", "deflate", "object_id"), (LIMITS, "one by one")),
    **dict.fromkeys(("exit", "FORCE_EXIT_TIMEOUT_SECONDS"), ("lose a large state",)),
    **dict.fromkeys(("constant", "NOOP_FLWR_AID", "owner_aid", "owner_name", "public_key"), ("match no node",)),
    "runtime-api-address": ("state_folder",),
    **dict.fromkeys(("_data", "aggregate_arrayrecords"), ()),
    "last_activated_at": ("restarts",),
    **dict.fromkeys(("client_proxy", "criterion", r"supercore\.run", "create_empty"), ()),
    **dict.fromkeys(("RUNTIME_AUTHENTICATION_FAILED", "message_pb2"), ()),
    **dict.fromkeys(("comms_mods", "_get_array_record_size_stats", "strategy_utils"), ()),
    **dict.fromkeys(("metadata(?==)", "parse_config_args", "flwr-clientapp", "run_clientapp", "_check_and_log_replies"), ()),
}
"""A pattern for each private name, with a phrase from each warning that its loss must cause."""


def pattern_of(names: Collection[str]) -> re.Pattern[str]:
    """Match any of these patterns as a whole word."""
    return re.compile(rf"\b(?:{'|'.join(names) or '(?!)'})\b")


def rename(names: Collection[str]) -> None:
    """Unload the package, and misspell these names when it is imported again. This cannot be undone."""
    for module in [name for name in sys.modules if name.partition(".")[0] == "flwr_robustcomp"]:
        del sys.modules[module]
    pattern, get_code = pattern_of(names), SourceFileLoader.get_code

    def misspelt(loader, module):
        if not module.startswith(("flwr_robustcomp.wire.flower", "flwr_robustcomp.strategies.flower.guards")):
            return get_code(loader, module)
        return compile(pattern.sub(r"\g<0>_old", Path(loader.path).read_text(encoding="utf-8")), loader.path, "exec")

    SourceFileLoader.get_code = misspelt
