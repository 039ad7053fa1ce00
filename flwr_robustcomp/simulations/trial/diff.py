"""Build the source diff that adds the plugin to a user's app. It only inserts text, so comments and layout stay."""

from __future__ import annotations

import ast
import re
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import tomlkit
from tomlkit.items import InlineTable, Table

from flwr_robustcomp.component import beside, flatten
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.simulations.trial.hunks import config_lines, unified

__all__ = ["app_diff"]

_Insertion = tuple[int, int, str]
"""Text to insert into a source file: the 1-based line, the byte offset in that line, and the text."""

_MOD, _STRATEGY = "configured_mod", "configured_strategy"


def app_diff(folder: Path, sources: Sequence[Path], settings: Mapping[str, Any], requirement: str | None) -> str:
    """Return a unified diff that adds the plugin to an app, for ``git apply`` or ``patch -p1`` in its folder.

    It shows no line with a value of the app's run config.

    Parameters
    ----------
    folder, sources
        The app's folder, and the relative paths of the Python files that it imports.
    settings : mapping
        The flat ``robustcomp.*`` keys for its run config.
    requirement : str or None
        The requirement string that adds this package to the app's dependencies; None to add none.

    Raises
    ------
    ConfigurationError
        If a place to change cannot be found, or has such a value.
    """
    manifest = Path("pyproject.toml")
    before = {path: (folder / path).read_bytes().decode(errors="replace") for path in (*sources, manifest)}
    if "\ufffd" in before[manifest]:
        raise ConfigurationError("pyproject.toml is not UTF-8")
    after = {path: _edit_source(before[path], settings) for path in sources}
    for name, place in ((_MOD, "makes its ClientApp"), (_STRATEGY, "starts its strategy")):
        if not any(name in text for text in after.values()):
            raise ConfigurationError(f"the place where the app {place} was not found")
    after[manifest] = _edit_manifest(before[manifest], settings, requirement)
    diffs = [unified(path.as_posix(), before[path], after[path]) for path in sources]
    return "".join(diffs) + unified(manifest.name, before[manifest], after[manifest], config_lines(before[manifest]))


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
        elif callee.endswith(("ServerAppComponents", "ServerApp", "Server")) and _is_given(keywords.get("strategy")):
            insertions += _around(keywords["strategy"], f"{_STRATEGY}(", f", {run_config})")
        elif callee == "start" and isinstance(call.func, ast.Attribute):
            inherited = re.fullmatch(r"super\(.*\)|self(\.\w+)*|Fed\w+|Strategy", ast.unparse(call.func.value))
            if not inherited and (keywords.keys() & {"grid", "initial_arrays", None} or len(call.args) > 1):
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


def _is_given(argument: ast.expr | None) -> bool:
    return argument is not None and not isinstance(argument, ast.Constant)


def _calls(node: ast.AST, run_config: str) -> Iterator[tuple[ast.Call, str]]:
    """Yield every call under an AST node, with source code that evaluates to Flower's run config at that place.

    Inside a function that takes a Context, that code is like ``context.run_config``. Elsewhere it is the given ``run_config``.
    """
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
    """Return source edits that put the plugin's mod first in a ``ClientApp(...)`` call, so later mods see dense weights.

    ``mods`` is the call's existing argument of that name, or None if it has none.
    """
    if isinstance(mods, ast.List):
        return _around(mods.elts[0], f"{_MOD}, ", "") if mods.elts else [(mods.lineno, mods.col_offset + 1, _MOD)]
    if mods is not None:
        return _around(mods, f"[{_MOD}, *(", " or [])]")
    if call.keywords or call.args:
        return _around(call.keywords[-1] if call.keywords else call.args[-1], "", f", mods=[{_MOD}]")
    return [(call.end_lineno or 0, (call.end_col_offset or 0) - 1, f"mods=[{_MOD}]")]


def _edit_manifest(text: str, settings: Mapping[str, Any], requirement: str | None) -> str:
    """Return ``pyproject.toml`` with the settings and the dependency added. tomlkit keeps comments and layout."""
    source = text.removeprefix("\ufeff")
    document: Any = tomlkit.parse(source.replace("\r\n", "\n"))
    config = {key.removeprefix("tool.flwr.app.config."): value for key, value in flatten(tomllib.loads(source)).items()}
    settings = beside(config, settings)
    changes: dict[tuple[str, ...], Any] = {("tool", "flwr", "app", "config", key): value for key, value in settings.items()}
    dependencies = document.get("project", {}).get("dependencies")
    if requirement and not any(re.match(r"flwr[-_]robustcomp", dependency) for dependency in dependencies or ()):
        changes["project", "dependencies"] = [*(dependencies or ()), requirement]
    builders = document.get("build-system", {}).get("requires", ())
    if "@" in (requirement or "") and any(builder.startswith("hatchling") for builder in builders):
        changes["tool", "hatch", "metadata", "allow-direct-references"] = True
    for path, value in changes.items():
        if path == ("project", "dependencies") and dependencies is not None:
            dependencies.append(requirement)
        else:
            _set_key(document, path, value)
    edited, expected = (
        re.sub(r"\n+\Z", "\n", tomlkit.dumps(document)),
        {".".join(path): value for path, value in changes.items()},
    )
    with suppress(tomllib.TOMLDecodeError):
        if flatten(tomllib.loads(edited)) == flatten(tomllib.loads(source)) | expected:
            return text.removesuffix(source) + edited.replace("\n", _newline(source))
    raise ConfigurationError(f"{', '.join(expected)} cannot be added to pyproject.toml")


def _set_key(table: Any, path: Sequence[str], value: Any) -> None:
    """Set a nested TOML key, creating missing tables. The last name in ``path`` may contain dots."""
    name, *rest = path
    if rest and name in table:
        _set_key(table[name], rest, value)
    elif rest:
        child = tomlkit.inline_table() if isinstance(table, InlineTable) else tomlkit.table(is_super_table=len(rest) > 1)
        _set_key(child, rest, value)
        table[name] = child.add(tomlkit.nl()) if isinstance(child, Table) and len(rest) == 1 else child
    elif "." not in name:
        table[name] = value
    elif isinstance(table, Table):
        table.append(tomlkit.key(name.split(".")), value)  # as the manual writes it
    else:
        _set_key(table, name.split("."), value)
