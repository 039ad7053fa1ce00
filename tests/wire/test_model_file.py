"""A model is written with its values, and without a copy of it."""

import tracemalloc

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from flwr_robustcomp import WireError, to_arrays
from flwr_robustcomp.wire.npy import write_npz, write_safetensors

MODEL = {
    "half": torch.arange(6.0).reshape(2, 3).bfloat16() / 3,
    "count": torch.tensor(7),
    "mask": torch.tensor([True, False]),
    "empty": torch.zeros(0, 3),
}


def test_both_files_hold_the_models_values(tmp_path):
    columns = np.asfortranarray(np.arange(6.0).reshape(2, 3), ">f8")
    model = to_arrays({**MODEL, "columns": columns})
    write_safetensors(model, tmp_path / "m.safetensors")
    expected = {**MODEL, "columns": torch.arange(6.0).reshape(2, 3).double()}
    torch.testing.assert_close(load_file(tmp_path / "m.safetensors"), expected, rtol=0, atol=0)
    write_npz(model, tmp_path / "m.npz")
    with np.load(tmp_path / "m.npz") as saved:
        np.testing.assert_array_equal(saved["half"], MODEL["half"].float().numpy(), strict=True)


def test_safetensors_refuses_a_dtype_that_it_lacks(tmp_path):
    with pytest.raises(WireError, match="complex128"):
        write_safetensors(to_arrays([np.zeros(2, complex)]), tmp_path / "m.safetensors")


def test_safetensors_are_written_without_a_copy(tmp_path):
    pytest.importorskip("safetensors", minversion="0.8", reason="earlier releases take bytes")
    weights = np.ones(1 << 20, np.float32)
    model = to_arrays([weights])
    tracemalloc.start()
    try:
        write_safetensors(model, tmp_path / "m.safetensors")
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < weights.nbytes / 4


def test_tied_weights_load_under_each_of_their_names(tmp_path):
    def tied():
        model = torch.nn.ModuleDict({"embedding": torch.nn.Embedding(5, 3), "head": torch.nn.Linear(3, 5, bias=False)})
        model["head"].weight = model["embedding"].weight
        return model

    saved, loaded = tied(), tied()
    write_safetensors(to_arrays(saved.state_dict()), tmp_path / "m.safetensors")
    loaded.load_state_dict(load_file(tmp_path / "m.safetensors"))
    assert loaded["head"].weight is loaded["embedding"].weight and torch.equal(loaded["head"].weight, saved["head"].weight)
