"""The patch that adds the plugin to an app. It only inserts text, so comments and layout stay."""

from __future__ import annotations

import ast
import difflib
import json
import re
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from flwr_robustcomp.component import flatten
from flwr_robustcomp.errors import ConfigurationError

__all__ = ["app_diff"]

_Insertion = tuple[int, int, str]
"""Line from 1, byte offset in it, and text."""

_MOD, _STRATEGY = "configured_mod", "configured_strategy"


def app_diff(folder: Path, sources: Sequence[Path], settings: Mapping[str, Any], requirement: str | None) -> str:
    """Return a unified diff for ``git apply`` or ``patch -p1`` in the app's folder.

    Parameters
    ----------
    folder, sources
        The app, and the Python files in it that it imports.
    settings : mapping
        The flat ``robustcomp.*`` keys for its run config.
    requirement : str or None
        This package as a dependency, if its source is known.

    Raises
    ------
    ConfigurationError
        If a place to change cannot be found.
    """
    manifest = Path("pyproject.toml")
    before = {path: (folder / path).read_bytes().decode(errors="replace") for path in (*sources, manifest)}
    if "\ufffd" in before[manifest]:
        raise ConfigurationError("pyproject.toml is not UTF-8")
    after = {path: _edit_source(before[path], settings) for path in sources}
    for name, place in ((_MOD, "makes its ClientApp"), (_STRATEGY, "starts its strategy")):
        if not any(name in text for text in after.values()):
            raise ConfigurationError(f"the place where the app {place} was not found")
    configured = _add_keys(before[manifest], "tool.flwr.app.config", settings)
    after[manifest] = _add_dependency(configured, requirement) if requirement else configured
    return "".join(_unified(path.as_posix(), before[path], after[path]) for path in before)


def _unified(name: str, before: str, after: str) -> str:
    old, new = (re.findall(r".*\n|.+", text) for text in (before, after))
    lines = difflib.unified_diff(old, new, f"a/{name}", f"b/{name}", n=2)
    return "".join(line if line.endswith("\n") else f"{line}\n\\ No newline at end of file\n" for line in lines)


def _newline(text: str) -> str:
    return "\r\n" if "\r\n" in text else "\n"


def _edit_source(text: str, settings: Mapping[str, Any]) -> str:
    source = text.removeprefix("\ufeff")
    tree = ast.parse(source)
    aliases = {node.asname: node.name for node in ast.walk(tree) if isinstance(node, ast.alias)}
    insertions: list[_Insertion] = []
    for call, run_config in _calls(tree, repr(dict(settings))):
        callee = ast.unparse(call.func).rpartition(".")[2]
        callee = aliases.get(callee, callee)
        keywords = {keyword.arg: keyword.value for keyword in call.keywords}
        if callee == "ClientApp":
            insertions += _add_mod(call, keywords.get("mods", call.args[1] if len(call.args) > 1 else None))
        elif callee in ("ServerAppComponents", "ServerApp", "Server") and "strategy" in keywords:
            insertions += _around(keywords["strategy"], f"{_STRATEGY}(", f", {run_config})")
        elif callee == "start" and isinstance(call.func, ast.Attribute):
            if keywords.keys() & {"grid", "initial_arrays", None} or len(call.args) > 1:
                insertions += _around(call.func.value, f"{_STRATEGY}(", f", {run_config})")
    if not insertions:
        return text
    names = [name for name in (_MOD, _STRATEGY) if any(name in added for *_, added in insertions)]
    imports = [node for node in tree.body if isinstance(node, ast.Import | ast.ImportFrom) and node.lineno < min(insertions)[0]]
    imports = [node for node in imports if re.match(r"\w+ flwr\b", ast.unparse(node))] or imports
    line = (imports[-1].end_lineno or 0) + 1 if imports else 1
    insertions.append((line, 0, f"from flwr_robustcomp import {', '.join(names)}{_newline(text)}"))
    lines = source.encode().splitlines(keepends=True)
    for line, offset, added in sorted(insertions, reverse=True):
        lines[line - 1] = lines[line - 1][:offset] + added.encode() + lines[line - 1][offset:]
    return text.removesuffix(source) + b"".join(lines).decode()


def _calls(node: ast.AST, run_config: str) -> Iterator[tuple[ast.Call, str]]:
    """Yield every call, with an expression for the run config there; the given one where no Context is in scope."""
    if isinstance(node, ast.FunctionDef):
        for argument in node.args.args:
            if re.search(r"^(context|ctx)$|\bContext\b", ast.unparse(argument)):
                run_config = f"{argument.arg}.run_config"
    if isinstance(node, ast.Call):
        yield node, run_config
    for child in ast.iter_child_nodes(node):
        yield from _calls(child, run_config)


def _around(node: ast.expr | ast.keyword, before: str, after: str) -> list[_Insertion]:
    return [(node.lineno, node.col_offset, before), (node.end_lineno or 0, node.end_col_offset or 0, after)]


def _add_mod(call: ast.Call, mods: ast.expr | None) -> list[_Insertion]:
    """List our mod first, so that the app's own see dense weights."""
    if isinstance(mods, ast.List):
        return _around(mods.elts[0], f"{_MOD}, ", "") if mods.elts else [(mods.lineno, mods.col_offset + 1, _MOD)]
    if mods is not None:
        return _around(mods, f"[{_MOD}, *(", " or [])]")
    if call.keywords or call.args:
        return _around(call.keywords[-1] if call.keywords else call.args[-1], "", f", mods=[{_MOD}]")
    return [(call.end_lineno or 0, (call.end_col_offset or 0) - 1, f"mods=[{_MOD}]")]


def _add_dependency(text: str, requirement: str) -> str:
    entry, dependencies = json.dumps(requirement), _keys(text).get("project.dependencies")
    if dependencies is None:
        text = _add_keys(text, "project", {"dependencies": [requirement]})
    elif not any(re.match(r"flwr[-_]robustcomp", dependency) for dependency in dependencies):
        lists = re.finditer(r"dependencies\s*=\s*\[(?:[ \t]*#[^\r\n]*)?(\s*)", text)
        edits = [f"{text[: match.end()]}{entry},{match[1] or ' '}{text[match.end() :]}" for match in lists]
        text = _verified(text, edits, {"project.dependencies": [requirement, *dependencies]})
    if "@" in requirement and "hatchling" in text and "allow-direct-references" not in text:
        text = _add_keys(text, "tool.hatch.metadata", {"allow-direct-references": True})
    return text


def _keys(text: str) -> dict[str, Any]:
    return flatten(tomllib.loads(text.removeprefix("\ufeff")))


def _add_keys(text: str, table: str, values: Mapping[str, Any]) -> str:
    newline = _newline(text)
    lines = "".join(f"{newline}{key} = {json.dumps(value)}" for key, value in values.items())
    headers = re.finditer(rf"\[\s*{re.escape(table)}\s*\][^\r\n]*", text)
    edits = [text[: match.end()] + lines + text[match.end() :] for match in headers]
    edits.append(f"{text}{newline}[{table}]{lines}{newline}")
    return _verified(text, edits, {f"{table}.{key}": value for key, value in values.items()})


def _verified(text: str, edits: Sequence[str], changes: Mapping[str, Any]) -> str:
    """Return the first edit of a TOML text that makes exactly these changes."""
    for edit in edits:
        with suppress(tomllib.TOMLDecodeError):
            if _keys(edit) == {**_keys(text), **changes}:
                return edit
    raise ConfigurationError(f"{', '.join(changes)} cannot be added to pyproject.toml")
