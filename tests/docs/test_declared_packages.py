"""The environment of `make setup` can run the manual's commands, whichever build of PyTorch it has."""

import re
import tomllib

from tests.docs.blocks import ROOT


def test_no_extra_brings_torchvision():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    declared = [project["dependencies"], project["optional-dependencies"]]
    assert not re.search("byzfl|torchvision", str(declared)), "pyproject.toml says why"


def test_the_package_and_the_examples_ask_for_one_transformers():
    files = [ROOT / "pyproject.toml", ROOT / "Makefile", *ROOT.glob("examples/**/pyproject.toml")]
    assert len({found for file in files for found in re.findall(r"transformers[<=>][<=>\d.,]+", file.read_text("utf-8"))}) == 1
