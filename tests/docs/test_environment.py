"""The environment of `make setup` can run the manual's commands, whichever build of PyTorch it has."""

import importlib.util
import re

from tests.docs.blocks import ROOT


def test_nothing_brings_torchvision():
    assert importlib.util.find_spec("torchvision") is None, "run `pip uninstall torchvision`; pyproject.toml says why"


def test_the_package_and_the_examples_ask_for_one_transformers():
    files = [ROOT / "pyproject.toml", ROOT / "Makefile", *ROOT.glob("examples/**/pyproject.toml")]
    assert len({found for file in files for found in re.findall(r"transformers[<=>][<=>\d.,]+", file.read_text("utf-8"))}) == 1
