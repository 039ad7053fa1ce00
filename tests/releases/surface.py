"""Snapshots of what a release's manual shows, and their check against the imported package.

A snapshot has one line for each fact, ``kind path detail``: the documented names with their parameters, those of their members
that the manual mentions, the registered names, and the commands, flags, settings and routes.
"""

import dis
import functools
import importlib
import inspect
import itertools
import pkgutil
import re
import tempfile
from pathlib import Path
from unittest import mock

import typer
from pydantic import BaseModel

from tests.docs import manual
from tests.docs.manual import PACKAGE

Parameter = inspect.Parameter

REGISTRIES = {
    "attacks": ".simulations.attacks:ATTACKS",
    "choices": ".compressors:CHOICES",
    "compressors": ".compressors:COMPRESSORS",
    "downlinks": ".wire.downlink:DOWNLINKS",
    "filters": ".filters:FILTERS",
    "problems": ".simulations.problems:PROBLEMS",
    "rules": ".filters.rules:RULES",
    "stages": ".defence.default:STAGES",
    "steps": ".strategies.registry:STEPS",
    "strategies": ".strategies.registry:STRATEGIES",
}
"""Where the names that settings accept are registered."""


def resolve(path):
    """Return the object at ``.module:Name.member``; the module is relative to the package."""
    module, _, names = path.partition(":")
    return functools.reduce(getattr, names.split("."), importlib.import_module(PACKAGE + module.rstrip(".")))


def is_importable(path):
    try:
        pkgutil.resolve_name(path)
    except (ImportError, AttributeError):
        return False
    return True


def is_ours(value):
    return (inspect.isclass(value) or inspect.isroutine(value)) and str(getattr(value, "__module__", "")).startswith(PACKAGE)


def default_text(value):
    """Return a literal's repr, and the type of anything else: its repr changes with every new field."""
    literal = value is None or type(value) in (bool, int, float, str)
    return repr(value).replace(", ", ",") if literal else f"<{type(value).__name__}>"


def parameters(function):
    """Return a signature as a list such as ``["a", "*", "b=1"]``, with the options that a class passes on to its bases."""
    try:
        declared = dict(inspect.signature(function).parameters)
    except ValueError:  # exceptions and other subclasses of built-in types
        return []
    if inspect.isclass(function):
        constructors = [vars(base)["__init__"] for base in function.__mro__[:-1] if "__init__" in vars(base)]
        for child, parent in itertools.pairwise(constructors):
            if not is_ours(parent) or "**" not in str(inspect.signature(child)):
                break
            for name, parameter in inspect.signature(parent).parameters.items():
                if name != "self" and not parameter.kind.name.startswith("VAR_"):
                    declared.setdefault(name, parameter.replace(kind=Parameter.KEYWORD_ONLY))
    words = []
    for parameter in sorted(declared.values(), key=lambda parameter: parameter.kind):
        if parameter.kind is Parameter.KEYWORD_ONLY and not {"*", "*args"} & {*words}:
            words.append("*")
        word = {Parameter.VAR_POSITIONAL: "*args", Parameter.VAR_KEYWORD: "**"}.get(parameter.kind, parameter.name)
        words.append(word if parameter.default is Parameter.empty else f"{word}={default_text(parameter.default)}")
    return [word for word in words if word != "self"]


@functools.cache
def declared_members(cls):
    """Return the public methods, fields and instance attributes that a class itself declares."""
    functions = [inspect.unwrap(value) for value in vars(cls).values() if inspect.isfunction(value)]
    steps = itertools.pairwise(step for function in functions for step in dis.get_instructions(function))
    assigned = {store.argval for load, store in steps if store.opname == "STORE_ATTR" and "self" in str(load.argval)}
    names = {*vars(cls), *inspect.get_annotations(cls), *assigned}
    return {name for name in names if not name.startswith("_") or name == "__call__"}


@functools.cache
def commands():
    """Return the flags and arguments of each command, in the form of `parameters`."""
    group, signatures = typer.main.get_command(resolve(".cli:app")), {}
    context = typer.Context(group)
    for name in group.list_commands(context):
        arguments, flags = [], []
        for parameter in group.get_command(context, name).params:
            default = "" if parameter.required else f"={default_text(parameter.default)}"
            if parameter.param_type_name == "argument":
                arguments.append(f"<{len(arguments) + 1}>{default}")
            else:
                flags += [flag + default for flag in (*parameter.opts, *parameter.secondary_opts)]
        signatures[name] = [*arguments, "*", *flags]
    return signatures


def is_served(route):
    server_class = resolve(".observers.watch.server:WatchServer")
    # Bundling Vega would take seconds.
    with tempfile.TemporaryDirectory() as folder, mock.patch(f"{server_class.__module__}.library", str):
        Path(folder, "rounds.jsonl").touch()
        with server_class(resolve(".observers.watch.watched:Watched")(Path(folder))) as server:
            return server.answer(route) is not None


def documented_objects(root):
    """Return the objects that the manual at ``root`` shows, under their shortest path and each that it spells."""
    objects = {path: pkgutil.resolve_name(path) for path in manual.spelt_paths(root)}
    documented = manual.documented(root)
    shortest = {id(documented[path]): path for path in sorted(documented, key=_by_length, reverse=True)}
    objects |= {path: documented[path] for path in shortest.values()}
    found = {}
    for path in sorted(objects, key=_by_length):
        module, _, name = path.removeprefix(PACKAGE).rpartition(".")
        found[f"{module or '.'}:{name}"] = objects[path]
    return found


def _by_length(path):
    return len(path), path


def class_facts(path, cls, paths, words):
    bases = [base for base in cls.__mro__[1:] if id(base) in paths]
    covered = {ancestor for base in bases for ancestor in base.__mro__}
    members = {name for base in cls.__mro__ if is_ours(base) and base not in covered for name in declared_members(base)}
    members &= {*words, *getattr(cls, "__abstractmethods__", ()), "__call__"}
    methods = {name for name in members if is_ours(getattr(cls, name, None)) and inspect.isroutine(getattr(cls, name))}
    yield "bases", path, [paths[id(base)] for base in bases]
    yield "attributes", path, sorted(members - methods)
    yield "abstract", path, sorted(getattr(cls, "__abstractmethods__", ()))
    for name in methods:
        signature = parameters(getattr(cls, name))
        if not any(callable(getattr(base, name, None)) and parameters(getattr(base, name)) == signature for base in bases):
            yield "call", f"{path}.{name}", signature


def snapshot(root):
    """Return the snapshot of the imported package, whose checkout is at ``root``."""
    objects = documented_objects(root)
    text = manual.text_of(root)
    shown = manual.code_words(root) | set(re.findall(r"\.(\w+)", text))
    paths = {id(value): path for path, value in reversed(objects.items())}
    facts = [("command", name, flags) for name, flags in commands().items()]
    for module, group in itertools.groupby(sorted(objects), lambda path: path.partition(":")[0]):
        facts.append(("import", module, [path.partition(":")[2] for path in group]))
    for path in paths.values():
        value = objects[path]
        if is_ours(value):
            is_model = inspect.isclass(value) and issubclass(value, BaseModel)
            facts.append(("settings" if is_model else "call", path, parameters(value)))
            facts += class_facts(path, value, paths, shown) if inspect.isclass(value) else []
    for kind, path in REGISTRIES.items():
        facts.append(("registry", kind, sorted(name for name in resolve(path) if name in text)))
    routes = set(re.findall(r'"(/[\w.-]*)"', inspect.getsource(resolve(".observers.watch.server:WatchServer"))))
    facts.append(("routes", "watch", sorted(filter(is_served, routes))))
    lines = [f"{kind} {path} {', '.join(words)}".strip() for kind, path, words in facts if words or kind == "call"]
    return "".join(f"{line}\n" for line in sorted(lines, key=lambda line: line.split()[1::-1]))


def signature_breaks(released, current):
    """Yield why a call that fitted the released parameters fails, or means something else, with the current ones."""
    before, now = (dict(word.partition("=")[::2] for word in words) for words in (released, current))
    places_before, places_now = ([*itertools.takewhile(lambda name: name[0] != "*", names)] for names in (before, now))
    for name, successor in itertools.zip_longest(places_before, places_now):
        renamed = successor and successor not in before and name not in places_now  # the old name stays as a keyword
        if name in now and name != successor and not renamed:
            yield f"{name} has another position"
    for name, default in before.items():
        if name != "*" and name not in now:
            yield f"{name} is gone"
        elif default and default != now[name]:
            yield f"the default of {name} is {now[name] or 'gone'}, was {default}"
    yield from (f"{name} is new and required" for name in now if name not in before and name[0] != "*" and not now[name])


def fact_breaks(kind, path, words):
    if kind in ("call", "settings", "command"):
        return list(signature_breaks(words, commands()[path] if kind == "command" else parameters(resolve(path))))
    if kind == "abstract":  # a subclass that defines the released methods must be complete
        subclass = type("Subclass", (resolve(path),), dict.fromkeys(words, lambda self: None))
        return [f"{name} is newly abstract" for name in sorted(subclass.__abstractmethods__)]
    holds = {
        "import": lambda name: is_importable(f"{PACKAGE}{path.rstrip('.')}.{name}"),
        "attributes": lambda name: any(name in declared_members(base) for base in resolve(path).__mro__),
        "bases": lambda base: issubclass(resolve(path), resolve(base)),
        "registry": lambda key: key in resolve(REGISTRIES[path]),
        "routes": is_served,
    }[kind]
    return [f"{word} is gone" for word in words if not holds(word)]


def breaks(text):
    """Return one line for each fact of a snapshot that the imported package breaks."""
    lines = []
    for line in text.splitlines():
        kind, path, detail = f"{line} ".split(" ", 2)
        try:
            faults = fact_breaks(kind, path, detail.strip().split(", ") if detail else [])
        except (ImportError, AttributeError, KeyError, TypeError, ValueError) as error:
            faults = [f"{type(error).__name__}: {error}"]
        lines += [f"{kind} {path} {fault}" for fault in faults]
    return lines
