"""Vega, Vega-Lite and vega-embed bundled into one script, so that pages work offline."""

from __future__ import annotations

import contextlib
import hashlib
import mmap
import sys
from functools import cache
from types import ModuleType

from flwr_robustcomp._internal.files import open_regular, replace_file
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.wire.flower.supernode import flower_home

__all__ = ["NO_ADDRESS_SPACE", "can_draw", "converter", "library"]

_ENTRY = "window.vegaEmbed = vegaEmbed;"

_ADDRESS_SPACE = 65 << 30
"""The bytes that the converter's JavaScript engine reserves, without using them. If it cannot, it aborts the process."""

NO_ADDRESS_SPACE = "drawing a chart reserves 65 GiB of address space, which ulimit -v does not allow"


@cache
def can_draw() -> bool:
    """Whether the `converter` may draw charts in this process. Batch schedulers often limit the address space."""
    if sys.platform == "linux":
        try:
            mmap.mmap(-1, _ADDRESS_SPACE, flags=mmap.MAP_PRIVATE, prot=0).close()
        except OSError:
            return False
    return True


def converter() -> ModuleType:
    """Return the module of vl-convert-python, from the extra ``simulation``; `ConfigurationError` if it is not installed."""
    try:
        import vl_convert  # noqa: PLC0415 (an extra)
    except ImportError as error:
        raise ConfigurationError("vl-convert-python is not installed: pip install vl-convert-python") from error
    return vl_convert


@cache
def library() -> str:
    """Return the JavaScript bundle that defines ``vegaEmbed``, which the `converter` builds from its own Vega versions."""
    vl_convert = converter()
    embed, vega, lite = (
        vl_convert.get_vega_embed_version(),
        vl_convert.get_vega_version(),
        vl_convert.get_vegalite_versions()[-1],
    )
    rights = "copyright University of Washington Interactive Data Lab, BSD-3-Clause. D3: copyright Mike Bostock, ISC."
    heading = f"/*! Vega {vega}, Vega-Lite {lite}, vega-embed {embed}: {rights} */"
    return f"{heading}\n(() => {{\n{_bundle().rstrip()}\n}})();\n"  # scoped, to add no globals


def _bundle() -> str:
    """Return the bundle. Building it takes longer than the rest of a report, so it is kept in Flower's home, if there is one.

    A folder of records is no place for it, because that may be a stranger's. The file's first line is a digest of the rest.
    """
    name = f"robustcomp-cache/vl-convert-{converter().__version__}.js"
    with contextlib.suppress(OSError, RuntimeError), open_regular(flower_home() / name) as file:
        digest, _, script = file.read().partition(b"\n")
        if digest == _digest(script):
            return script.decode()
    script = str(converter().javascript_bundle(_ENTRY)).encode()
    with contextlib.suppress(OSError, RuntimeError):
        path = flower_home() / name
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        replace_file(path, _digest(script) + b"\n" + script)
    return script.decode()


def _digest(script: bytes) -> bytes:
    return hashlib.sha256(_ENTRY.encode() + script).hexdigest().encode()
