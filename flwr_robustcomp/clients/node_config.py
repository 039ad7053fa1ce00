"""The settings in a SuperNode's ``--node-config``. They are paths, which the node's operator chooses, and never the server."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from flwr_robustcomp._internal.user_files import user_path
from flwr_robustcomp.errors import UnknownKeyError, did_you_mean, require

INITIAL_ARRAYS = "robustcomp.initial_arrays"
STATE_FOLDER = "robustcomp.state_folder"

_SETTINGS = (STATE_FOLDER, INITIAL_ARRAYS)


def node_paths(node_config: Mapping[str, object]) -> dict[str, Path]:
    """Return the paths that a node's config sets; `ConfigurationError` for a relative one, or for an unknown key of ours."""
    paths = {}
    for key, value in node_config.items():
        if not key.startswith("robustcomp"):
            continue
        setting = key.replace("-", "_")
        if setting not in _SETTINGS:
            allowed = ", ".join(_SETTINGS)
            raise UnknownKeyError(f"{key} is no setting of a node, allowed: {allowed}{did_you_mean(key, _SETTINGS)}")
        # Flower chooses the folder in which a ClientApp runs, so that a relative path would lead anywhere.
        require(isinstance(value, str) and user_path(value).is_absolute(), setting, value, "an absolute path")
        paths[setting] = user_path(str(value))
    return paths
