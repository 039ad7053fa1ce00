"""Links, paths and names in the manual resolve, and so does every mention of a page elsewhere."""

import ast
import pkgutil
import re
import tarfile

import pytest

from tests.docs.blocks import PAGES, ROOT

PACKAGE = ROOT / "flwr_robustcomp"
FOLDERS = ("flwr_robustcomp", "tests", "benchmarks", "scripts", "examples", ".github")
SUFFIXES = {".py", ".c", ".h", ".md", ".toml", ".ipynb", ".yml", ".js", ".html"}
INVENTED_PAGES = {"test_release.py", "test_references.py"}
RELEASES = sorted(archive.parent.name for archive in ROOT.glob("tests/releases/*/package.tar.xz"))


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


def pages_in_messages(source):
    nodes = [*ast.walk(ast.parse(source))]
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    texts = [str(node.value) for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]
    return re.findall(r"docs/[\w/-]+\.md(?:#[\w-]+)?", " ".join(texts))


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


@pytest.mark.parametrize("release", RELEASES)
def test_the_pages_that_a_released_log_names_are_still_there(release):
    with tarfile.open(ROOT / "tests/releases" / release / "package.tar.xz") as archive:
        sources = [archive.extractfile(member).read() for member in archive if member.name.endswith(".py")]
    named = {page for source in sources if b"docs/" in source for page in pages_in_messages(source)}
    assert named
    named.discard("docs/compressors.md")  # a file that a command wrote
    assert [page for page in named if not resolves(page, ROOT / "README.md")] == []
