"""The notebook runs from its first cell to its last, and prints what is committed."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from tests.docs.commands import agrees
from tests.support.effort import EXHAUSTIVE

nbclient = pytest.importorskip("nbclient")  # of the extra dev, which older versions of Flower do without
nbformat = pytest.importorskip("nbformat")

ROOT = Path(__file__).parents[2]

TWO_EPOCHS = "2 * rows.split(16)"
ONE_EPOCH = "rows.split(16)"
"""The notebook's nodes train for one epoch, except in an exhaustive run."""


def _printed(notebook: Any) -> list[str]:
    """Return what each cell of code prints."""
    cells = [cell for cell in notebook.cells if cell.cell_type == "code"]
    return ["".join(output.text for output in cell.outputs if output.output_type == "stream") for cell in cells]


@pytest.mark.processes
@pytest.mark.filterwarnings("default")  # those of Jupyter's own packages are not ours to mend
def test_the_plugin_of_the_tour_withstands_the_attack_with_fewer_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    committed = nbformat.read(ROOT / "examples/tour.ipynb", as_version=4)
    text = (ROOT / "examples/tour.ipynb").read_text("utf-8")
    assert TWO_EPOCHS in text
    fresh = nbformat.reads(text if EXHAUSTIVE else text.replace(TWO_EPOCHS, ONE_EPOCH), as_version=4)
    folder = {"metadata": {"path": str(ROOT / "examples")}}
    nbclient.NotebookClient(fresh, timeout=600, kernel_name="python3", resources=folder).execute()
    *_, shown_results, _ = _printed(committed)
    *_, results, findings = _printed(fresh)
    assert agrees(shown_results, results)
    rows = re.findall(r"(.+): ([\d.]+)% after ([\d.]+) MB", results)
    accuracy = {name: float(percent) for name, percent, _ in rows}
    traffic = {name: float(megabytes) for name, _, megabytes in rows}
    assert min(accuracy["plugin"], accuracy["plugin, auto"]) > 0.9 * accuracy["FedAvg, no attack"] > 2 * accuracy["FedAvg"]
    assert traffic["plugin, auto"] < traffic["plugin"] < traffic["FedAvg"] / 10
    assert sorted(re.findall(r"node (\d+):", findings)) == ["1002", "1007"]
    for notebook in (committed, fresh):
        assert any("image/png" in output.get("data", ()) for cell in notebook.cells for output in cell.get("outputs", ()))
