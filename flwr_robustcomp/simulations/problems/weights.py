"""The weights of any `torch.nn.Module` as a model: its state dict, with one name for a tensor that has several."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor, nn

from flwr_robustcomp._internal.user_files import user_path
from flwr_robustcomp._internal.weight_files import read_weights
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.simulations.problems.unpacking import check_files

__all__ = ["by_place", "load", "load_saved", "state_of"]


def state_of(module: nn.Module) -> dict[str, Tensor]:
    """Return the module's own parameters and saved buffers, each under its first name."""
    first: dict[int, tuple[str, Tensor]] = {}
    for name, tensor in module.state_dict(keep_vars=True).items():
        if isinstance(tensor, Tensor):
            first.setdefault(id(tensor), (name, tensor))
    return dict(first.values())


@torch.no_grad()
def load(module: nn.Module, model: Mapping[str, Tensor]) -> None:
    """Copy a model into the module, and clear its gradients."""
    for name, tensor in state_of(module).items():
        tensor.copy_(model[name])
        tensor.grad = None


def by_place(module: nn.Module, parameters: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return parameters under one name for each layer that holds them, which is what `functional_call` must replace."""
    replacements = {id(own): parameters[name] for name, own in state_of(module).items() if name in parameters}
    places = {}
    for prefix, layer in module.named_modules():
        for name, own in layer.named_parameters(prefix, recurse=False, remove_duplicate=False):
            if id(own) in replacements:
                places[name] = replacements[id(own)]
    return places


def load_saved(module: nn.Module, path: str) -> None:
    """Load a file of weights into the module; `ConfigurationError` unless it has exactly the module's tensors."""
    try:
        check_files(user_path(path), [user_path(path)])
        saved = {name: torch.as_tensor(array, device="cpu") for name, array in read_weights(user_path(path))}
        missing, unexpected = module.load_state_dict(saved, strict=False)
    except Exception as error:  # each library has its own errors for a damaged file
        allowed = "a state dict of problem.model in a .safetensors or .npz file"
        why = " ".join(" ".join(str(error).splitlines()[:2]).split())
        raise ConfigurationError(f"problem.weights must be {allowed}, got {path!r}: {why}") from error
    require(not unexpected, "problem.weights", path, f"a file with the names of problem.model, which has no {unexpected[:3]}")
    own = module.state_dict(keep_vars=True)
    loaded = {id(own[name]) for name in saved if name in own}
    lacking = [name for name in missing if id(own[name]) not in loaded]  # a tied tensor need only be saved once
    require(not lacking, "problem.weights", path, f"a file that has all of problem.model, such as {lacking[:3]}")
