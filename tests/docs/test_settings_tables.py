"""The manual shows every setting, as the code has it: ``make settings`` writes the tables."""

from __future__ import annotations

import re
from typing import Literal, get_args, get_origin

import pytest

from flwr_robustcomp import ConfigurationError, Settings
from flwr_robustcomp.compressors import CHOICES, COMPRESSORS
from flwr_robustcomp.strategies.registry import OURS, STEPS, STRATEGIES
from scripts.settings_tables import PAGES, TABLES, descriptions, written
from tests.docs.parameters import PARAMETERS

MANUAL, REFERENCE, SCENARIOS = (page.read_text("utf-8") for page in PAGES)


_INHERITS = {"byz-ef21": ["robust-compressed"], "node-momentum": ["robust-compressed"]}
_INHERITS["fed-nl"] = ["robust-compressed", "byz-ef21"]

_LINKED = {"compressors": COMPRESSORS, "choices": CHOICES, "steps": STEPS, "strategies": OURS}
"""The tables that list only defaults, and link to the classes for the meanings."""


def linked_rows(cls: type, listed: str) -> dict[str, list[str]]:
    """Return the default of each ``listed`` parameter, and what its class's docstring says of it."""
    defaults = dict(re.findall(r"`(\w+)` = (`[^`]*`|\*none\*|required)", listed))
    meanings = descriptions(cls)
    return {name: [default, f"{meanings[name]} {declared_type(cls, name)}"] for name, default in defaults.items()}


def declared_type(cls: type, parameter: str) -> str:
    """Return what follows a parameter's name in the docstrings of a class and its bases, such as its choices."""
    docstrings = "\n".join(base.__doc__ or "" for base in cls.__mro__)
    return " ".join(re.findall(rf"^ *{parameter} : (.*)", docstrings, re.MULTILINE))


def rows_of(markdown: str) -> dict[str, dict[str, list[str]]]:
    """Return the default and the meaning of each parameter that a page's tables have, by component."""
    components: dict[str, dict[str, list[str]]] = {}
    for table, text in re.findall(r"<!-- settings: (\S+) -->\n(.*?)<!-- /settings -->", markdown, re.DOTALL):
        name = "robust-compressed" if table == "default-strategy" else table
        for line in text.splitlines()[2:] if table not in ("rule-names", "filters") else ():
            cells = [cell.strip() for cell in re.split(r"(?<!\\)\|", line)[1:-1]]
            if table in _LINKED:
                name = cells[0].split("`")[1]
                components[name] = linked_rows(_LINKED[table][name], cells[-1])
                continue
            *first, parameter, default, meaning = cells
            name = first[0].split("`")[1] if any(first) else name
            components.setdefault(name, {})[parameter.strip("`")] = [default, meaning]
    return components


@pytest.fixture(scope="module")
def shown() -> dict[str, dict[str, list[str]]]:
    return rows_of(MANUAL + REFERENCE)


def test_the_pages_have_every_table_once_and_are_current():
    assert sorted(re.findall(r"<!-- settings: (\S+) -->", MANUAL + REFERENCE + SCENARIOS)) == sorted(TABLES)
    assert all(written(page) == page for page in (MANUAL, REFERENCE, SCENARIOS)), "run `make settings`"


def test_every_key_is_shown(shown):
    assert shown["keys"].keys() == Settings.model_fields.keys()


@pytest.mark.parametrize("name", PARAMETERS)
def test_every_parameter_is_shown_with_its_default_and_its_values(shown, name):
    rows = {key: row for owner in (*_INHERITS.get(name, ()), name) for key, row in shown[owner].items()}
    for parameter in PARAMETERS[name]:
        if name in STRATEGIES and parameter.name in {"radius", "step_size"} - rows.keys():
            assert re.search(rf"(All of them take|Each also takes) `{parameter.name}`", REFERENCE)
            continue
        default, meaning = rows[parameter.name]
        assert default and meaning, parameter.name
        if isinstance(parameter.default, int | float | str) and default != "required":
            assert default.strip('`"').lower() == str(parameter.default).lower(), parameter.name
        choices = get_args(parameter.annotation) if get_origin(parameter.annotation) is Literal else ()
        assert [choice for choice in choices if f'"{choice}"' not in meaning] == [], parameter.name


def test_a_parameter_that_only_flower_has_a_default_for_is_required(shown):
    assert shown["fed-prox"]["proximal_mu"] == ["required", "at least 0"]
    with pytest.raises(ConfigurationError, match="proximal_mu must be given"):
        Settings.from_run_config({"robustcomp.strategy": "fed-prox"})


def test_a_norm_that_no_client_reports_cannot_be_asked_for() -> None:
    with pytest.raises(ConfigurationError, match=r"strategy\.norm_order is no parameter of 'robust-compressed'"):
        Settings.from_run_config({"robustcomp.strategy.norm_order": 2})
    settings = Settings.from_run_config({"robustcomp.strategy.name": "norm-threshold", "robustcomp.strategy.norm_order": 1})
    assert settings.strategy.params == {"norm_order": 1}
