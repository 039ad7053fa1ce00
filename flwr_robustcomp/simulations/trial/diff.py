"""The source diff that adds the plugin to an app, without the values of its run config."""

from __future__ import annotations

import ast
import difflib
import itertools
import re
import tomllib
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import tomlkit
from tomlkit.items import InlineTable, Table

from flwr_robustcomp.component import beside, flatten
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.simulations.scenario.flower_app import DESCRIBING

_CONTEXT = 2
_CONFIG = "tool.flwr.app.config."


def config_lines(manifest: str) -> set[int]:
    """Return the indices of the lines of a ``pyproject.toml`` that have a value of the run config, or a part of one."""
    lines = _lines(manifest.removeprefix("\ufeff"))
    indices: set[int] = set()
    start = 0
    known = 0
    for end in range(1, len(lines) + 1):
        with suppress(tomllib.TOMLDecodeError):  # within a value of several lines
            entries = flatten(tomllib.loads("".join(lines[:end])))
            keys = [key for key in entries if key.startswith(_CONFIG) and key.removeprefix(_CONFIG) not in DESCRIBING]
            if len(keys) > known:
                indices.update(range(start, end))
            start = end
            known = len(keys)
    return indices


def unified(name: str, before: str, after: str, private: Collection[int] = ()) -> str:
    """Return a file's diff without the ``private`` lines of ``before``; `ConfigurationError` if it cannot do without."""
    old = _lines(before)
    new = _lines(after)
    if len(old) - 1 in private and not before.endswith("\n"):
        new = _with_open_line(new, old[-1])
    changes = [change[1:] for change in difflib.SequenceMatcher(None, old, new).get_opcodes() if change[0] != "equal"]
    lines = []
    for hunk in _hunks(changes, private):
        start, _, new_start, _ = hunk[0]
        _, end, _, new_end = hunk[-1]
        trailing = _public(range(end, len(old)), private)
        leading = _public(range(start - 1, -1, -1), private)
        # Both git and patch expect a hunk at the file's end if it lacks trailing context, and patch also if it has less.
        if end + trailing < len(old):
            leading = min(leading, trailing)
        if (end < len(old) and not trailing) or any(index in private for index in range(start, end)):
            raise ConfigurationError(f"it would show values of the run config in {name}")
        lines.append(f"@@ -{_span(start - leading, end + trailing)} +{_span(new_start - leading, new_end + trailing)} @@\n")
        position = start - leading
        for first, last, new_first, new_last in hunk:
            lines += [f" {line}" for line in old[position:first]]
            lines += [f"-{line}" for line in old[first:last]]
            lines += [f"+{line}" for line in new[new_first:new_last]]
            position = last
        lines += [f" {line}" for line in old[end : end + trailing]]
    body = "".join(line if line.endswith("\n") else f"{line}\n\\ No newline at end of file\n" for line in lines)
    return f"--- a/{name}\n+++ b/{name}\n{body}" if body else ""


def _lines(text: str) -> list[str]:
    return re.findall(r".*\n|.+", text)


def _with_open_line(lines: list[str], last: str) -> list[str]:
    """Make the line end after a file's former ``last`` line a line of its own, which a diff can add without quoting."""
    for index, line in reversed(list(enumerate(lines))):
        if line in (f"{last}\n", f"{last}\r\n"):
            return [*lines[:index], last, line.removeprefix(last), *lines[index + 1 :]]
    return lines


def _hunks(changes: Sequence[tuple[int, ...]], private: Collection[int]) -> Iterator[list[tuple[int, ...]]]:
    """Group the changes whose contexts would touch, unless a private line lies between them."""
    hunk: list[tuple[int, ...]] = []
    for change in changes:
        between = range(hunk[-1][1], change[0]) if hunk else ()
        if len(between) > 2 * _CONTEXT or any(index in private for index in between):
            yield hunk
            hunk = []
        hunk.append(change)
    if hunk:
        yield hunk


def _public(indices: range, private: Collection[int]) -> int:
    """Return how many of these lines can be context."""
    return len(list(itertools.takewhile(lambda index: index not in private, indices[:_CONTEXT])))


def _span(start: int, end: int) -> str:
    return f"{start + 1},{end - start}" if end > start else f"{start},0"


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
