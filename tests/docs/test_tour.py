"""The notebook runs from its first cell to its last, and prints what is committed."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from tests.docs.commands import agrees

nbclient = pytest.importorskip("nbclient")  # of the extra dev, which older versions of Flower do without
nbformat = pytest.importorskip("nbformat")

ROOT = Path(__file__).parents[2]


def _printed(notebook: Any) -> list[str]:
    """Return what each cell of code prints."""
    cells = [cell for cell in notebook.cells if cell.cell_type == "code"]
    return ["".join(output.text for output in cell.outputs if output.output_type == "stream") for cell in cells]


@pytest.mark.processes
@pytest.mark.filterwarnings("default")  # those of Jupyter's own packages are not ours to mend
def test_the_tour_prints_what_is_committed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    committed = nbformat.read(ROOT / "examples/tour.ipynb", as_version=4)
    fresh = nbformat.from_dict(committed)
    folder = {"metadata": {"path": str(ROOT / "examples")}}
    nbclient.NotebookClient(fresh, timeout=600, kernel_name="python3", resources=folder).execute()
    shown, printed = _printed(committed), _printed(fresh)
    assert any("defended" in text for text in shown)
    assert sum("image/png" in output.get("data", ()) for cell in committed.cells for output in cell.get("outputs", ())) == 2
    for old, new in zip(shown, printed, strict=True):
        assert agrees(old, new), f"{old!r} is not in {new!r}"
    accuracy = {name: float(value) for name, value in re.findall(r"(.+): ([\d.]+)%", "".join(printed))}
    assert min(accuracy["defended"], accuracy["compressed"]) > 0.9 * accuracy["FedAvg"] > 2 * accuracy["FedAvg, attacked"]
