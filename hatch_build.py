"""Compile the kernels while a wheel is made, also an editable one; without a compiler the wheel is pure Python."""

from __future__ import annotations

import importlib.util
from pathlib import Path
from types import ModuleType
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from packaging import tags

_SHIPPED = (
    "LICENSE",
    "examples/*.toml",
    "examples/quickstart-robust/pyproject.toml",
    "examples/quickstart-robust/*/*.py",
    "examples/apps/numpy/robust/pyproject.toml",
    "examples/apps/numpy/robust/*/*.py",
)
"""Files that the command line needs outside a clone; see flwr_robustcomp/cli/installation.py."""


class KernelsHook(BuildHookInterface[Any]):
    """Adds the library and the examples to the wheel, and says in its tag which system it is for."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Compile, or say why not and go on."""
        if version == "standard":  # an editable one finds them in the clone
            for pattern in _SHIPPED:
                for file in Path(self.root).glob(pattern):
                    build_data["force_include"][str(file)] = (
                        f"flwr_robustcomp/cli/shipped/{file.relative_to(self.root).as_posix()}"
                    )
        building = _building(Path(self.root))
        path = Path(self.root, "flwr_robustcomp", "kernels", building.LIBRARY)
        try:
            if version == "standard" or not building.is_current(path):  # a clone is installed again for each set of extras
                building.build()
        except building.BuildError as error:
            self.app.display_warning(f"The kernels are not compiled, and numpy stands in for them: {error}")
            return
        build_data["artifacts"].append(path.relative_to(self.root).as_posix())
        build_data["pure_python"] = False
        build_data["tag"] = f"py3-none-{_platform_tag()}"


def _platform_tag() -> str:
    """Return the most specific tag that installers accept here. Only auditwheel may promise that a wheel fits other Linuxes."""
    return next(tag for tag in tags.platform_tags() if not tag.startswith(("manylinux", "musllinux")))


def _building(root: Path) -> ModuleType:
    """Load the package's own build.py: the package cannot be imported here, for what it needs is not there."""
    spec = importlib.util.spec_from_file_location("kernels_build", root / "flwr_robustcomp" / "kernels" / "build.py")
    if spec is None or spec.loader is None:
        raise ImportError("flwr_robustcomp/kernels/build.py is missing")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
