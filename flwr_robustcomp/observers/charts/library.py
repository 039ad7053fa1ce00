"""Vega, Vega-Lite and vega-embed bundled into one script, so that pages work offline."""

from __future__ import annotations

from functools import cache

from flwr_robustcomp.errors import ConfigurationError

__all__ = ["library"]


@cache
def library() -> str:
    """Return the JavaScript bundle that defines ``vegaEmbed``.

    vl-convert-python builds it from its own Vega versions. That takes seconds, so the result is cached. Raises
    `ConfigurationError` if that package, from the extra ``simulation``, is not installed.
    """
    try:
        import vl_convert  # noqa: PLC0415 (an extra)
    except ImportError as error:
        raise ConfigurationError("vl-convert-python is not installed: pip install vl-convert-python") from error
    embed, vega, lite = (
        vl_convert.get_vega_embed_version(),
        vl_convert.get_vega_version(),
        vl_convert.get_vegalite_versions()[-1],
    )
    rights = "copyright University of Washington Interactive Data Lab, BSD-3-Clause. D3: copyright Mike Bostock, ISC."
    heading = f"/*! Vega {vega}, Vega-Lite {lite}, vega-embed {embed}: {rights} */"
    script = vl_convert.javascript_bundle("window.vegaEmbed = vegaEmbed;")  # scoped below, to add no globals
    return f"{heading}\n(() => {{\n{script.rstrip()}\n}})();\n"
