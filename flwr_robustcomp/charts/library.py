"""Vega, Vega-Lite and vega-embed as one script that a page holds or is served with, so that it needs no network."""

from __future__ import annotations

from functools import cache

from flwr_robustcomp.errors import ConfigurationError

__all__ = ["library"]


@cache
def library() -> str:
    """Return the script; it defines ``vegaEmbed``.

    vl-convert-python has all three, in the versions that it draws with itself, and joins them. That takes some seconds, once a
    process.

    Raises
    ------
    ConfigurationError
        If vl-convert-python, which comes with the extra ``simulation``, is not installed.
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
    script = vl_convert.javascript_bundle("window.vegaEmbed = vegaEmbed;")  # its names stay its own
    return f"{heading}\n(() => {{\n{script.rstrip()}\n}})();\n"
