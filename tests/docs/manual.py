"""The names that the manual shows, and the names that the API pages make public.

``tests/releases/add_release.py`` also runs this module on a release's own code, so it imports nothing of the tests.
"""

import inspect
import pkgutil
import re
import sys

PACKAGE = "flwr_robustcomp"

_FENCED = re.compile(r"```.*?```", re.DOTALL)
_IMPORT = re.compile(rf"from ({PACKAGE}[\w.]*) import (\([^)]*\)|[\w, ]+)")
_LINK = re.compile(rf"\]\([./]*({PACKAGE}/[\w/]+)\.py#(\w+)\)")


def text_of(root, suffixes=("md", "py", "toml", "ipynb")):
    """Return the README, the guide, the reference without its API pages, and the examples' files with these suffixes.

    The page on upgrades is left out, because it shows names that are gone.
    """
    guide = [page for page in root.glob("docs/guide/*.md") if page.name != "upgrade.md"]
    pages = [root / "README.md", *guide, *root.glob("docs/reference/*.md")]
    examples = [file for suffix in suffixes for file in root.glob(f"examples/**/*.{suffix}")]
    return "\n".join(file.read_text("utf-8") for file in [*pages, *examples])


def inline_code(root):
    """Return the spans of code in the manual's prose."""
    return re.findall(r"`([^`\n]+)`", _FENCED.sub("", text_of(root, ["md"])))


def code_words(root):
    """Return the words of all code on the manual's pages."""
    code = [*_FENCED.findall(text_of(root, ["md"])), *inline_code(root)]
    return set(re.findall(r"\w+", "\n".join(code)))


def spelt_paths(root):
    """Return the dotted paths that the manual imports or spells out, as in `theory.noise_for`."""
    text = text_of(root)
    paths = set(re.findall(rf"\b{PACKAGE}(?:\.\w+)+", text))
    for module, names in _IMPORT.findall(text):
        paths |= {f"{module}.{name}" for name in re.findall(r"(\w+)(?: as \w+)?", names)}
    modules = {module.name for module in pkgutil.iter_modules([str(root / PACKAGE)])}
    modules.discard("downlink")  # `downlink.exact` is a key of the run config
    for path in re.findall(r"`(\w+(?:\.\w+)+)[`(]", text):
        if path.partition(".")[0] in modules:
            paths.add(f"{PACKAGE}.{path}")
    return paths


def linked_paths(root):
    """Return the dotted paths of the manual's links into the source, which have the form ``file.py#Name``."""
    return {f"{file.replace('/', '.')}.{name}" for file, name in _LINK.findall(text_of(root))}


def exported(root):
    """Return the objects on the API pages by dotted path: the ``__all__`` of a module, or an object that stands alone."""
    pages = "\n".join(page.read_text("utf-8") for page in root.glob("docs/reference/api/*.md"))
    objects = {}
    for path in re.findall(r"^::: (\S+)$", pages, re.MULTILINE):
        target = pkgutil.resolve_name(path)
        if inspect.ismodule(target):
            objects |= {f"{path}.{name}": getattr(target, name) for name in target.__all__}
        else:
            objects[path] = target
    return objects


def documented(root):
    """Return the part of `exported` that the manual shows, with the types that it takes, returns or derives from."""
    objects = exported(root)
    # A single word in lower case is more likely a variable or a setting, so it counts only with its path.
    words = {word for word in code_words(root) if "_" in word or not word.islower()}
    shown = [pkgutil.resolve_name(path) for path in spelt_paths(root) | linked_paths(root)]
    shown += [value for path, value in objects.items() if path.rpartition(".")[2] in words]

    public, found = {id(value) for value in objects.values()}, set()
    while shown:
        value = shown.pop()
        if id(value) in public - found:
            found.add(id(value))
            shown += _types_of(value, objects)
    return {path: value for path, value in objects.items() if id(value) in found}


def _types_of(value, objects):
    """Return the bases of a class, and what its public members or a function name in their annotations."""
    if inspect.isfunction(value):
        return _named_in(value, objects)
    if not inspect.isclass(value):
        return []
    types = []
    for cls in (base for base in value.__mro__ if base.__module__.startswith(PACKAGE)):
        types += [cls, *_named_in(cls, objects)]
        for name, member in vars(cls).items():
            function = getattr(member, "fget", None) or getattr(member, "func", None) or getattr(member, "__func__", member)
            if _is_public(name) and inspect.isfunction(function):
                types += _named_in(function, objects)
    return types


def _named_in(owner, objects):
    """Return the types in the annotations of a class or a function. Those imported only for mypy are found in ``objects``."""
    hints = [hint for name, hint in inspect.get_annotations(owner).items() if _is_public(name)]
    known = {path.rpartition(".")[2]: value for path, value in objects.items()} | vars(sys.modules[owner.__module__])
    return [known[word] for word in re.findall(r"\b[A-Z]\w*", str(hints)) if word in known]


def _is_public(name):
    return not name.startswith("_") or name in ("__init__", "__call__")
