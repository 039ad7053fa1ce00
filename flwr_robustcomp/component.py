"""Parse a configured component, such as a compressor or strategy given by name and parameters, and build the object."""

from __future__ import annotations

import functools
import importlib
import inspect
import re
import types
import typing
from collections.abc import Callable, Collection, Mapping
from contextlib import nullcontext
from typing import Any, TypeVar

from pydantic import BaseModel, ConfigDict, TypeAdapter, ValidationError, model_validator

from flwr_robustcomp._internal.lazy import Registry
from flwr_robustcomp._internal.signatures import annotations_of, signature_of, type_hints
from flwr_robustcomp.construction import constructing
from flwr_robustcomp.errors import ConfigurationError, MissingParameterError, UnknownKeyError, did_you_mean

T = TypeVar("T")

Base = type | tuple[type, ...] | None
"""The class or classes from which a user's ``"package.module:Name"`` must derive; None forbids such import paths."""


class Component(BaseModel):
    """A configuration entry that names a class and its parameters: ``{name = "top-k", ratio = 0.01}`` or just ``"top-k"``.

    Attributes
    ----------
    name : str
        The name of a built-in class, or the import path of a custom class, ``"package.module:Name"``.
    """

    model_config = ConfigDict(extra="allow", frozen=True)

    name: str

    @model_validator(mode="before")
    @classmethod
    def _name_alone(cls, value: Any) -> Any:
        return {"name": value} if isinstance(value, str) else value

    @property
    def params(self) -> dict[str, Any]:
        """The configured constructor arguments: every key of the entry except ``name``."""
        return dict(self.model_extra or {})


def build(
    field: str,
    registry: Mapping[str, Callable[..., T]],
    component: Component,
    *args: Any,
    reserved: Collection[str] = (),
    elsewhere: Collection[str] = (),
    kin: Mapping[str, Callable[..., Any]] = types.MappingProxyType({}),
    base: Base = None,
    **given: Any,
) -> T:
    """Look up the class that a configuration entry names in ``registry``, validate its parameters, and instantiate it.

    Parameters
    ----------
    field : str
        The scenario field or run config key, for error messages.
    *args, **given
        Constructor arguments that the caller supplies, in addition to the configured ones.
    reserved : collection of str
        Parameters that a configuration may not set.
    elsewhere : collection of str
        Parameters that the caller has already consumed; error messages still list them as allowed.
    kin : mapping of str to callable
        Alternative components. The error for an unknown parameter names the alternatives that accept it.
    base : type or tuple of type, optional
        The base class required of a class given by import path; None forbids paths. Nested components use their type hint.

    Raises
    ------
    ConfigurationError
        For an unknown name or parameter, with the known ones listed, or a value that the constructor refuses.
    """
    factory = resolve(field, registry, component.name, base=base)
    params = dict(component.params)
    known = {p.name: p.annotation for p in parameters_of(factory) if p.name not in given and p.name not in reserved}
    for name, value in component.params.items():
        if name not in known:
            allowed = sorted({*known, *elsewhere})
            hint = did_you_mean(name, allowed) or _whose(name, {} if name in reserved else kin)
            raise UnknownKeyError(
                f"{field}.{name} is no parameter of {component.name!r}, allowed: {', '.join(allowed) or 'none'}{hint}"
            )
        if members := _members(known[name], registry):
            # A nested component, such as top-k whose values go through QSGD.
            params[name] = build(f"{field}.{name}", members, _component(f"{field}.{name}", value), base=_bases(known[name]))
            continue
        try:
            TypeAdapter(known[name]).validate_python(value, strict=True)
        except ValidationError as error:
            # Pydantic reports one error for each type of a union.
            wanted = " or ".join(dict.fromkeys(_allowed(item) for item in error.errors()))
            raise ConfigurationError(f"{field}.{name} must be {wanted}, got {value!r}") from error
    try:
        # `object` admits a scenario's problem, whose data may come from the global generators, and whose noise is no secret.
        with nullcontext() if base is object else constructing(factory):
            return factory(*args, **given, **params)
    except MissingParameterError as error:
        raise ConfigurationError(error.in_toml(field, component.name)) from error
    except ConfigurationError as error:
        # Do not repeat the name where the field already ends in it, as robustcomp.policy does.
        part = field if field.endswith(f".{component.name}") else f"{field} {component.name!r}"
        raise ConfigurationError(f"{part}: {error}") from error
    except (ValueError, MemoryError) as error:  # a third-party constructor's error may omit the arguments
        raise ConfigurationError(f"{field} {component.name!r}: {str(error).rstrip('.')}, got {component.params}") from error
    except TypeError as error:
        if settled := re.search(r"multiple values for keyword argument '(\w+)'", str(error)):
            advice = f"left out: {component.name!r} settles it itself"
            raise ConfigurationError(f"{field}.{settled[1]} must be {advice}, got {params.get(settled[1])!r}") from error
        missing = re.findall(r"'(\w+)'", str(error)) if "missing" in str(error) else []
        why = f"a parameter is missing: {', '.join(missing)}" if missing else f"{error}, got {component.params}"
        raise ConfigurationError(f"{field} {component.name!r}: {why}") from error


def with_defaults(registry: Mapping[str, Callable[..., Any]], component: Component) -> dict[str, Any]:
    """Return a component's name and parameters as a dict, filling in scalar defaults from its class if ``registry`` has it."""
    table = component.model_dump()
    for parameter in parameters_of(registry[component.name]) if component.name in registry else ():
        name, default = parameter.name, parameter.default
        if _members(parameter.annotation, registry):
            if name in table:
                table[name] = with_defaults(registry, _component(name, table[name]))
        elif isinstance(default, int | float | str | None):
            table.setdefault(name, default)
    return table


def _whose(parameter: str, kin: Mapping[str, Callable[..., Any]]) -> str:
    """Return an error message suffix that names the classes in ``kin`` that accept this parameter; "" if none does."""
    owners = [name for name, factory in sorted(kin.items()) if any(known.name == parameter for known in parameters_of(factory))]
    return f"; it belongs to {', '.join(owners)}" if owners else ""


def resolve(field: str, registry: Mapping[str, Callable[..., T]], name: str, *, base: Base = None) -> Callable[..., T]:
    """Return the class or function for a registry key, or for an import path ``"package.module:Name"``.

    An imported class must derive from ``base``; ``object`` allows any callable, and None forbids import paths. Importing a
    module runs it, so the path must come from the run's configuration, never from a reply.

    Raises
    ------
    ConfigurationError
        With ``field``, and the known names or the reason why the path cannot be used.
    """
    if name in registry:
        return registry[name]
    if base is None or ":" not in name:
        paths = "" if base is None else ", or an import path package.module:Name"
        allowed = f"one of {', '.join(sorted(registry))}{paths}"
        raise ConfigurationError(f"{field} must be {allowed}, got {name!r}{did_you_mean(name, registry)}")
    module, _, path = name.partition(":")
    try:
        target = importlib.import_module(module)
        for part in path.split("."):
            target = getattr(target, part)
    except Exception as error:  # importing runs somebody's module, which may raise anything
        why = str(error).partition("\n")[0] or type(error).__name__
        raise ConfigurationError(f"{field} must be importable (on PYTHONPATH, or installed), got {name!r}: {why}") from error
    if not callable(target) or (base is not object and not (isinstance(target, type) and issubclass(target, base))):
        bases = " or ".join(cls.__name__ for cls in (base if isinstance(base, tuple) else (base,)))
        wanted = "a class or function" if base is object else f"a subclass of {bases}"
        raise ConfigurationError(f"{field} must name {wanted}, got {name!r}")
    if any("name" in annotations_of(cls) for cls in getattr(target, "__mro__", ())):
        class_name = getattr(target, "name", None)
        # The name identifies the class on the wire, in messages and in seeds, so it must be unique.
        if not isinstance(class_name, str) or not re.fullmatch("[a-z0-9-]+", class_name) or class_name in registry:
            allowed = "small letters, digits and dashes, and none that is taken"
            raise ConfigurationError(f"{field} {name!r}: its class attribute name must be {allowed}, got {class_name!r}")
    return typing.cast("Callable[..., T]", target)


def unaliased(name: str, aliases: Mapping[str, Collection[str]]) -> str:
    """Return the key of ``aliases`` that lists a name, whatever its capitals; the name itself if none does."""
    return next((key for key, others in aliases.items() if name.lower() in map(str.lower, others)), name)


def find_subclass(base: type[T], name: str) -> type[T] | None:
    """Return the registered or already imported subclass of ``base`` whose ``name`` attribute matches; None if none does.

    The name may come from a peer: it is only looked up, and never taken for an import path.
    """
    for registry in Registry.instances:
        registry.get(name)  # imports the member
    for cls in base.__subclasses__():
        if cls.__dict__.get("name") == name:
            return cls
        if (subclass := find_subclass(cls, name)) is not None:
            return subclass
    return None


def _members(hint: Any, registry: Mapping[str, Callable[..., T]]) -> dict[str, Callable[..., T]]:
    """Return the registry's classes that fit a parameter's type hint; empty for a plain hint such as ``float``."""
    bases = _bases(hint)
    if object in bases or all(base.__module__ == "builtins" for base in bases):  # a number must not import every member
        return {}
    classes = {name: member for name, member in registry.items() if isinstance(member, type)}
    return {name: registry[name] for name, member in classes.items() if issubclass(member, bases)}


def _bases(hint: Any) -> tuple[type, ...]:
    """Return the classes in a type hint that is a class or a union of classes; empty for any other hint."""
    alternatives = typing.get_args(hint) if isinstance(hint, types.UnionType) else (hint,)
    return alternatives if all(isinstance(option, type) for option in alternatives) else ()


def _component(field: str, value: Any) -> Component:
    try:
        return Component.model_validate(value)
    except ValidationError as error:
        raise ConfigurationError(f"{field} must be a name, or a table with a name, got {value!r}") from error


def parameters_of(factory: Callable[..., Any]) -> list[inspect.Parameter]:
    """Return the keyword parameters of a class or function, with their type hints resolved.

    The parameters of a base class are included if the constructor forwards ``**options``.
    """
    by_name: dict[str, inspect.Parameter] = {}
    bases = factory.__mro__ if isinstance(factory, type) else (factory,)
    for base in bases:
        function = base.__dict__.get("__init__") if isinstance(base, type) else base
        if function is None or base is object:
            continue
        hints = _cached_hints(function) if inspect.isfunction(function) else type_hints(function)
        parameters = list(signature_of(function).parameters.values())
        for parameter in parameters:
            if parameter.kind in (parameter.KEYWORD_ONLY, parameter.POSITIONAL_OR_KEYWORD) and parameter.name != "self":
                by_name.setdefault(parameter.name, parameter.replace(annotation=hints.get(parameter.name, Any)))
        if not any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters):
            break
    return list(by_name.values())


@functools.lru_cache(maxsize=256)
def _cached_hints(function: Callable[..., Any]) -> dict[str, Any]:
    """Return a function's type hints. Resolving them compiles each one, which takes longer than building most components."""
    return type_hints(function)


def one_line(error: ValidationError, prefix: str = "") -> str:
    """Format pydantic's errors as one line of fields, allowed values and given values; ``prefix`` precedes each field."""
    parts = []
    for item in error.errors():
        field = prefix + ".".join(map(str, item["loc"])) if item["loc"] else ""
        message = item["msg"].removeprefix("Value error, ")
        if item["type"] == "missing":
            parts.append(f"{field} is required")
        elif item["type"] == "value_error":
            parts.append(message if message.startswith(f"{field} ") or not field else f"{field}: {message}")
        elif message.startswith(_WANTED):
            parts.append(f"{field} must be {_allowed(item)}, got {item['input']!r}")
        else:
            parts.append(f"{field}: {message[0].lower()}{message[1:]}, got {item['input']!r}")
    return "; ".join(parts)


_WANTED = "Input should be "
_IN_TOML = {
    "bool": "true or false",
    "dict": "a table",
    "float": "a number",
    "int": "an integer",
    "model": "a name, or a table with a name",
    "string": "a text in quotes",
}
"""How to word an expected type in error messages for TOML users, keyed by the first word of pydantic's error type."""


def _allowed(finding: Mapping[str, Any]) -> str:
    """Describe the value that a pydantic error expects, in TOML terms such as "a table" or "true or false"."""
    kind, _, problem = finding["type"].partition("_")
    wording = _IN_TOML.get(kind) if problem in ("type", "parsing", "from_float") else None
    return wording or finding["msg"].removeprefix(_WANTED)


def unflatten(flat: Mapping[str, Any]) -> dict[str, Any]:
    """Turn a flat config with dotted keys into nested dicts, replacing dashes in keys by underscores."""
    tables: dict[str, Any] = {}
    for key, value in flat.items():
        *heads, last = key.replace("-", "_").split(".")
        table = tables
        for head in heads:
            table = table.setdefault(head, {})
            if not isinstance(table, dict):
                raise ConfigurationError(f"{key} must stand in a table, got {table!r} at {head!r}: give {head} as a table, too")
        if last in table:
            parts = isinstance(table[last], dict)
            how = f"as a value and as a table: give its parts alone, as {key}.name" if parts else "twice"
            raise ConfigurationError(f"{key} must be given once, got it {how}")
        table[last] = value
    return tables


def flatten(tables: Mapping[str, Any]) -> dict[str, Any]:
    """Return nested tables as a flat config, the inverse of `unflatten`."""
    flat: dict[str, Any] = {}
    for key, value in tables.items():
        if isinstance(value, Mapping):
            flat.update({f"{key}.{name}": inner for name, inner in flatten(value).items()})
        else:
            flat[key] = value
    return flat


def beside(config: Mapping[str, Any], settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return flat settings in a form that can join a config: where that has parameters of a component, as ``KEY.name``."""
    tables = {key.rpartition(".")[0] for key in config}
    return {f"{key}.name" if key in tables else key: value for key, value in settings.items()}


def described(component: Component) -> str:
    """Format a component for display, as in ``top-k ratio=0.01``."""
    return " ".join([component.name, *(f"{key}={value}" for key, value in component.params.items())])
