"""What `mkdocs build` does beyond its plugins: links that leave docs/, generated references, formulas, no remote scripts."""

from __future__ import annotations

import os
import posixpath
import re
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

from elements import unknown_elements
from maths import FONT, rendered
from mkdocs.exceptions import PluginError
from mkdocs.structure.files import File

_LINK = re.compile(r"\[([^\]]*)\]\((?!https?:)([^)#]+)(?:#([^)]*))?\)")
_COMMANDS = "<!-- every command, generated -->"

_REMOTE = re.compile(r'<(?:script|link|img|iframe)\b[^>]*\b(?:src|href)="(?:https?:)?//[^"]*"[^>]*>(?:</script>)?')
_SHIM = "https://unpkg.com/iframe-worker/shim"
"""What the plugin `offline` puts on every page, for a search without a server."""

_SEARCH = '<div class="md-search" data-md-component="search" role="dialog"'
"""The theme gives this dialog no name, and a screen reader would announce none."""

_BENCHMARKS = Path(__file__).parents[2] / "benchmarks"
_OUTSIDE_DOCS = {
    "README.md": "index.md",
    "CHANGELOG.md": "changelog.md",
    "CONTRIBUTING.md": "contributing/index.md",
    "benchmarks/README.md": "benchmarks/index.md",
    **{f"benchmarks/{page.name}": f"benchmarks/{page.name}" for page in _BENCHMARKS.glob("*.md") if page.name != "README.md"},
}
"""The site's page for each of these files."""

_SOURCES = {page: source for source, page in _OUTSIDE_DOCS.items()}

_FOUND_FIRST = {"reference/settings.md": 4.0, "reference/components.md": 2.0, "reference/command-line.md": 2.0}
"""Search boosts by page."""


def on_config(config: Any) -> Any:
    """Name the version on every page."""
    docs = Path(config.docs_dir)
    project = tomllib.loads((docs.parent / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    if "MIKE_DOCS_VERSION" in os.environ:  # `make docs-release`: a menu has this version and the others
        config.extra["version"] = {"provider": "mike"}
    else:
        config.site_name += f" {project['version']}"
    return config


def on_files(files: Any, *, config: Any) -> Any:
    """Put the font of formulas beside the styles, and the files outside docs/ among the pages."""
    files.append(File.generated(config, f"site/{FONT.name}", abs_src_path=str(FONT)))
    for source, page in _OUTSIDE_DOCS.items():
        files.append(File.generated(config, page, abs_src_path=str(Path(config.docs_dir).parent / source)))
    return files


def on_page_markdown(markdown: str, *, page: Any, config: Any, **_: Any) -> str:
    """Turn the links, which are written for a clone, into those of the site. Add the commands."""
    uri = page.file.src_uri
    if uri in _FOUND_FIRST:
        page.meta.setdefault("search", {"boost": _FOUND_FIRST[uri]})
    root = Path(config.docs_dir).resolve().parent
    markdown = _LINK.sub(lambda match: _site_link(root, uri, *match.groups()), markdown)
    return markdown.replace(_COMMANDS, _commands() if _COMMANDS in markdown else "")


def _site_link(root: Path, page: str, text: str, link: str, anchor: str | None) -> str:
    """Return a link to a page or a picture, a link into the API reference, or else the target's path as text."""
    source = _SOURCES.get(page, f"docs/{page}")
    target = posixpath.normpath(posixpath.join(posixpath.dirname(source), link))
    if not (root / target).exists():
        raise PluginError(f"{source}: {link} does not exist")
    if target in _OUTSIDE_DOCS or target.startswith("docs/"):
        address = posixpath.relpath(_OUTSIDE_DOCS.get(target, target.removeprefix("docs/")), posixpath.dirname(page) or ".")
        return f"[{text}]({address}#{anchor})" if anchor else f"[{text}]({address})"
    if target.startswith("flwr_robustcomp"):
        return f"[{text}][{_identifier(root, root / target, anchor)}]"
    return f"`{target}`" if text.strip("`") in target else f"{text} (`{target}`)"


def _identifier(root: Path, source: Path, name: str | None) -> str:
    """Return the dotted name of a package's folder or a module's file, or of a class or function in it.

    Several pages can show one class. So a name goes under the subpackage that exports it, if that has a page.
    """
    parts = source.relative_to(root).with_suffix("").parts
    module = ".".join(parts).removesuffix(".__init__")
    if name is None:
        return module
    package = root.joinpath(*parts[:2], "__init__.py")
    has_page = (root / "docs/reference/api" / f"{parts[1]}.md").exists()
    if has_page and package.exists() and f'"{name}"' in package.read_text(encoding="utf-8"):
        module = ".".join(parts[:2])
    return f"{module}.{name}"


def on_page_content(html: str, *, page: Any, **_: Any) -> str:
    """Render formulas, and refuse text that a browser would hide."""
    try:
        html = rendered(html)
    except ValueError as error:
        raise PluginError(f"{page.file.src_uri}: {error}") from error
    if found := unknown_elements(html):
        raise PluginError(f"{page.file.src_uri}: a browser would hide {', '.join(found[:5])}")
    return html


def on_post_page(output: str, *, page: Any, **_: Any) -> str:
    """Put our own stand-in where the theme would fetch one from a server, and refuse whatever else would be fetched."""
    return _local(output, f"{'../' * page.url.count('/')}site/worker.js", page.file.src_uri)


def on_post_template(output_content: str, *, template_name: str, **_: Any) -> str:
    """Do the same for pages that no Markdown stands behind: 404.html."""
    return _local(output_content, "site/worker.js", template_name) if template_name.endswith(".html") else output_content


def _local(output: str, shim: str, name: str) -> str:
    output = output.replace(_SHIM, shim).replace(_SEARCH, f'{_SEARCH} aria-label="Search"')
    if found := _REMOTE.search(output):
        raise PluginError(f"{name} would fetch {found[0]}")
    return output


def _commands() -> str:
    """Return what typer itself writes about `robustcomp`, without its title."""
    return _printed("typer", "flwr_robustcomp.cli", "utils", "docs", "--name", "robustcomp").partition("\n")[2]


def _printed(module: str, *arguments: str) -> str:
    """Return what a module prints. It runs in a new process, so that `make docs-serve` sees changes to the package."""
    line = [sys.executable, "-X", "utf8", "-m", module, *arguments]
    made = subprocess.run(line, capture_output=True, encoding="utf-8", check=False)
    if made.returncode:
        raise PluginError(f"{' '.join(line)}: {made.stderr}")
    return made.stdout
