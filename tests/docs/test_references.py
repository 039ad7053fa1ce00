"""Links, paths and names in the manual resolve, and so does every mention of a page elsewhere."""

import pkgutil
import re

import pytest

from tests.docs.blocks import PAGES, ROOT

PACKAGE = ROOT / "flwr_robustcomp"
FOLDERS = ("flwr_robustcomp", "tests", "benchmarks", "scripts", "examples", ".github")
SUFFIXES = {".py", ".c", ".h", ".md", ".toml", ".ipynb", ".yml", ".js", ".html"}
INVENTED_PAGES = {"test_release.py", "test_references.py"}


def read(path):
    return path.read_text(encoding="utf-8", errors="replace")


def prose(path):
    return re.sub(r"```.*?```", "", read(path), flags=re.DOTALL)


def resolves(target, source):
    name, _, anchor = target.partition("#")
    path = source.parent / name if name else source
    if not (anchor and path.is_file()):
        return path.exists()
    if path.suffix == ".py":
        return bool(re.search(rf"^(class |def )?{anchor}\b", read(path), re.MULTILINE))
    headings = re.findall(r"^#+ (.+)", prose(path), re.MULTILINE)
    return anchor in {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", PAGES)
def test_links_paths_and_names_of_a_page(page):
    text = prose(ROOT / page)
    links = re.findall(r"\]\((?!https?:)([^)]+)\)", text)
    assert [link for link in links if not resolves(link, ROOT / page)] == []
    assert [link for link in links if re.search(r"\bapi/", link)] == [], "a clone has only stubs there; link the source"
    paths = re.findall(rf"`((?:{'|'.join(FOLDERS)})/[\w./-]+|\w+/[\w/]+\.py)`", text)
    assert [path for path in paths if not (ROOT / path).exists() and not (PACKAGE / path).exists()] == []
    for target in re.findall(r"`make ([\w-]+)", text):
        assert f"\n{target}:" in read(ROOT / "Makefile"), target
    modules = [ROOT / name.replace(".", "/") for name in re.findall(r"python -m (\w+\.[\w.]+)", read(ROOT / page))]
    assert [path for path in modules if not path.is_dir() and not path.with_suffix(".py").exists()] == []
    for name in re.findall(r"`(\w+\.[\w.]+)(?<!\.py)`", text):
        if (PACKAGE / name.partition(".")[0]).is_dir():
            pkgutil.resolve_name(f"flwr_robustcomp.{name}")


@pytest.mark.slow
def test_mentions_of_pages_outside_the_manual():
    sources = [path for folder in FOLDERS for path in (ROOT / folder).rglob("*") if path.suffix in SUFFIXES]
    broken = [
        f"{source.relative_to(ROOT)}: {target}"
        for source in [*sources, ROOT / "Makefile", ROOT / "pyproject.toml", *ROOT.glob("*.md")]
        if source.name not in INVENTED_PAGES
        for target in re.findall(r"(?<!\w/)\bdocs/[\w/.#-]*\w|\bADR \d+", read(source))
        if not resolves(target, ROOT / "README.md")
    ]
    assert not broken, "\n".join(broken)
