"""The networks of a scenario, built-in or the user's: their weights, and gradients for several nodes at once.

The gradients of a dense network for several nodes at once, which share one pass through autograd. A node's gradient must not
depend on the nodes beside it, or the engines would give different curves. So each node has its own matrix products, whose
shapes depend on that node alone. BLAS also rounds by the alignment of a matrix, which is kept equal too.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.nn import functional

from flwr_robustcomp._internal.device import on_cpu
from flwr_robustcomp._internal.logits import logits_of
from flwr_robustcomp._internal.user_files import user_path
from flwr_robustcomp._internal.weight_files import read_weights
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.randomness import seeded_torch
from flwr_robustcomp.simulations.problems.limits import MAX_PARAMETERS, check_files, check_size


class ResidualBlock(nn.Module):
    """Two 3 x 3 convolutions with batch normalisation, added to their input.

    Parameters
    ----------
    channels_in, channels_out : int
        Where they differ or the stride is 2, the input goes through a 1 x 1 convolution (ResNet's option B).
    stride : int
        1, or 2 to halve the image.
    """

    def __init__(self, channels_in: int, channels_out: int, stride: int) -> None:
        super().__init__()
        self.conv1 = nn.Conv2d(channels_in, channels_out, 3, stride, padding=1, bias=False)
        self.norm1 = nn.BatchNorm2d(channels_out)
        self.conv2 = nn.Conv2d(channels_out, channels_out, 3, padding=1, bias=False)
        self.norm2 = nn.BatchNorm2d(channels_out)
        self.shortcut: nn.Module = nn.Identity()
        if stride != 1 or channels_in != channels_out:
            project = nn.Conv2d(channels_in, channels_out, 1, stride, bias=False)
            self.shortcut = nn.Sequential(project, nn.BatchNorm2d(channels_out))

    def forward(self, x: Tensor) -> Tensor:
        """Return relu(F(x) + x), shape (n, channels_out, height / stride, width / stride)."""
        y = functional.relu(self.norm1(self.conv1(x)))
        y = self.norm2(self.conv2(y)) + self.shortcut(x)
        return functional.relu(y)


def resnet(channels: int, classes: int, *, width: int = 16, blocks: int = 3) -> nn.Sequential:
    """Return a three-stage ResNet for small images.

    The first stage has ``width`` channels; each later stage doubles them and halves the image. Every stage has ``blocks``
    residual blocks, so 3 gives ResNet-20.
    """
    stages: list[nn.Module] = []
    before = width
    for stage in range(3):
        for block in range(blocks):
            stages.append(ResidualBlock(before, width << stage, 2 if stage and not block else 1))
            before = width << stage
    stem = (nn.Conv2d(channels, width, 3, padding=1, bias=False), nn.BatchNorm2d(width), nn.ReLU())
    return nn.Sequential(*stem, *stages, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(before, classes))


@dataclass(frozen=True, kw_only=True)
class ModelSpec:
    """The architecture and size of a network.

    Attributes
    ----------
    name : str
        A key of `MODELS`, or ``"package.module:attribute"``: a module class, or a function that returns a module, without
        arguments. It gets images, (n, channels, height, width), float32 in [0, 1], and returns logits, (n, classes). Table
        rows arrive as (n, 1, 1, features). The function should set no seed. The logits may also come first in a tuple, or
        under the name ``logits``. Frozen parameters count in the traffic, but never change.
    hidden : int
        For "mlp": the width of the hidden layer.
    width : int
        The channels of the first convolution; a transformer has four heads of this size.
    blocks : int
        For "resnet": residual blocks in each of three stages, giving 6 * blocks + 2 layers; the default is ResNet-20.
    """

    name: str = "mlp"
    hidden: int = 1000
    width: int = 16
    blocks: int = 3

    def __post_init__(self) -> None:
        for name, limit in (("hidden", MAX_PARAMETERS), ("width", 100_000), ("blocks", 1000)):
            value = getattr(self, name)
            require(1 <= value <= limit, f"problem.{name}", value, f"at least 1 and at most {limit:,}")


def make_model(
    spec: ModelSpec, shape: tuple[int, int, int], classes: int, seed: int, device: torch.device | None = None
) -> nn.Module:
    """Build a network with initial weights from ``seed``, leaving torch's global generators unchanged.

    It is moved to ``device``. Without one, a network on a GPU stays there, and any other goes to CUDA if that is available.

    Raises
    ------
    ConfigurationError
        For an unknown name, a module that cannot be imported or made, or one whose logits do not fit the classes.
    """
    if spec.name in MODELS:
        with torch.device("meta"):  # shapes without memory
            count = sum(parameter.numel() for parameter in MODELS[spec.name](spec, shape, classes).parameters())
        check_size(f"problem.model = {spec.name!r}", count, MAX_PARAMETERS, "parameters")
    with seeded_torch(seed, "weights"), _within_memory(spec.name):
        if spec.name in MODELS:
            with on_cpu():  # so that the weights are the same with or without a GPU
                module = MODELS[spec.name](spec, shape, classes)
        else:
            module = _imported(spec.name)
        if device is None:
            device = _automatic_device(module)
        try:
            with torch.no_grad():
                output = module.to(device).eval()(torch.zeros(2, *shape, device=device))
        except (RuntimeError, TypeError, ValueError) as error:
            if _lacks_memory(error):
                raise
            why = " ".join(str(error).split())
            raise ConfigurationError(f"problem.model must take images of shape {shape}, got {spec.name!r}: {why}") from error
    logits = tuple(logits_of(output).shape)
    require(logits == (2, classes), "problem.model", spec.name, f"a network of {classes} logits, not of shape {logits[1:]}")
    for layer in module.modules():
        if isinstance(layer, nn.modules.batchnorm._BatchNorm):
            _LoneExample(layer)
    return module


def device_of(module: nn.Module) -> torch.device:
    """Return the device of a network's first parameter; the CPU if it has none."""
    return next((parameter.device for parameter in module.parameters()), torch.device("cpu"))


def _automatic_device(module: nn.Module) -> torch.device:
    device = device_of(module)
    if device.type in ("cpu", "meta"):  # weights on "meta" have no values, and moving them raises
        return torch.device("cuda" if torch.cuda.is_available() else "cpu")
    return device


class _LoneExample:
    """Lets a batch normalisation use its running statistics for a batch with one value per channel, where PyTorch raises."""

    def __init__(self, layer: nn.Module) -> None:
        self._was_training = layer.training
        layer.register_forward_pre_hook(self._before)
        layer.register_forward_hook(self._after)

    def _before(self, layer: nn.Module, inputs: tuple[Tensor, ...]) -> None:
        self._was_training = layer.training
        if inputs and inputs[0].numel() == inputs[0].shape[1]:
            layer.training = False

    def _after(self, layer: nn.Module, inputs: tuple[Tensor, ...], output: Tensor) -> None:
        layer.training = self._was_training


@contextmanager
def _within_memory(name: str) -> Iterator[None]:
    try:
        yield
    except (MemoryError, RuntimeError) as error:
        if not _lacks_memory(error):
            raise
        why = " ".join(str(error).split()) or "out of memory"
        raise ConfigurationError(f"problem.model must fit into memory, got {name!r}: {why}") from error


def _lacks_memory(error: Exception) -> bool:
    """Whether an allocation failed; torch has no class of error for that on the CPU."""
    in_message = isinstance(error, RuntimeError) and ("allocate" in str(error) or "out of memory" in str(error))
    return in_message or isinstance(error, MemoryError)


def _imported(path: str) -> nn.Module:
    """Import ``"package.module:attribute"``, call it, and return the resulting network."""
    wanted = f'one of {", ".join(sorted(MODELS))}, or importable as "package.module:attribute"'
    module, colon, attribute = path.partition(":")
    require(bool(module and colon and attribute), "problem.model", path, wanted)
    try:
        made = getattr(importlib.import_module(module), attribute)()
    except Exception as error:  # importing runs the user's code, which may raise anything
        if _lacks_memory(error):
            raise
        why = " ".join(f"{type(error).__name__}: {error}".split())
        raise ConfigurationError(
            f"problem.model must be importable, and callable without arguments, got {path!r}: {why}"
        ) from error
    if not isinstance(made, nn.Module):
        raise ConfigurationError(f"problem.model must give a torch.nn.Module, got {path!r}, a {type(made).__name__}")
    return made


def _logistic(spec: ModelSpec, shape: tuple[int, int, int], classes: int) -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(shape[0] * shape[1] * shape[2], classes))


def _mlp(spec: ModelSpec, shape: tuple[int, int, int], classes: int) -> nn.Module:
    """Return an MLP with one hidden ReLU layer. The paper's section 7 uses 1000 hidden units."""
    pixels = shape[0] * shape[1] * shape[2]
    return nn.Sequential(nn.Flatten(), nn.Linear(pixels, spec.hidden), nn.ReLU(), nn.Linear(spec.hidden, classes))


def _cnn(spec: ModelSpec, shape: tuple[int, int, int], classes: int) -> nn.Module:
    """Return a CNN of two 3 x 3 convolutions with pooling, and a linear layer."""
    channels, height, width = shape
    require(height >= 4 and width >= 4, "problem.model", "cnn", f"one that takes images of {height} x {width} pixels")
    return nn.Sequential(
        *(nn.Conv2d(channels, spec.width, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Conv2d(spec.width, 2 * spec.width, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Flatten(), nn.Linear(2 * spec.width * (height // 4) * (width // 4), classes)),
    )


def _batch_norm_cnn(spec: ModelSpec, shape: tuple[int, int, int], classes: int) -> nn.Module:
    """Return two 3 x 3 convolutions of stride 2 with batch normalisation, and two linear layers."""
    (channels, height, width), wide = shape, 4 * spec.width
    return nn.Sequential(
        *(nn.Conv2d(channels, spec.width, 3, 2, 1, bias=False), nn.BatchNorm2d(spec.width), nn.ReLU()),
        *(nn.Conv2d(spec.width, wide, 3, 2, 1, bias=False), nn.BatchNorm2d(wide), nn.ReLU()),
        *(nn.Flatten(), nn.Linear(wide * -(-height // 4) * -(-width // 4), wide), nn.ReLU(), nn.Linear(wide, classes)),
    )


class _Transformer(nn.Module):
    """Two encoder layers that read an image row by row."""

    def __init__(self, spec: ModelSpec, shape: tuple[int, int, int], classes: int) -> None:
        super().__init__()
        (channels, height, width), size = shape, 4 * spec.width
        self.rows, self.positions = nn.Linear(channels * width, size), nn.Embedding(height, size)
        self.layers = nn.Sequential(*(nn.TransformerEncoderLayer(size, 4, 2 * size, 0.0, batch_first=True) for _ in range(2)))
        self.head = nn.Linear(size, classes)

    def forward(self, images: Tensor) -> Tensor:
        tokens = self.rows(images.transpose(1, 2).flatten(2)) + self.positions.weight  # (n, height, size)
        logits: Tensor = self.head(self.layers(tokens).mean(dim=1))
        return logits


def _resnet(spec: ModelSpec, shape: tuple[int, int, int], classes: int) -> nn.Module:
    return resnet(shape[0], classes, width=spec.width, blocks=spec.blocks)


MODELS: dict[str, Callable[[ModelSpec, tuple[int, int, int], int], nn.Module]] = {
    "batch-norm-cnn": _batch_norm_cnn,
    "cnn": _cnn,
    "logistic": _logistic,
    "mlp": _mlp,
    "resnet": _resnet,
    "transformer": _Transformer,
}
"""Every network by the name that scenarios use: (spec, shape of an image, classes) -> module."""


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


_LINE = 16
"""A node's examples are padded to a multiple of this, so that its activations begin at a cache line."""

_VECTOR = 4
"""The float32 entries in 16 bytes. Some kernels round differently if their output is not aligned to that."""

_INPUTS = 1 << 20
"""The most inputs of several nodes in one call. More would leave the cache, and have no overhead worth sharing."""


def can_stack(module: nn.Module) -> bool:
    """Whether `stacked_gradients` gives a node the same bits beside other nodes as alone.

    A GPU may choose its kernel by the number of nodes. So does the CPU for a matrix with a single row or column.
    """
    matrices = [array for array in module.parameters() if array.ndim == 2]
    return all(matrix.is_cpu and min(matrix.shape) > 1 and matrix.numel() % _VECTOR == 0 for matrix in matrices)


def stacks_of(sizes: Sequence[int], features: int) -> Iterator[tuple[int, list[int]]]:
    """Group nodes by their number of examples; yield that number, and the places of the nodes that share a call."""
    by_size: dict[int, list[int]] = {}
    for place, size in enumerate(sizes):
        by_size.setdefault(size, []).append(place)
    for size, places in by_size.items():
        most = max(1, _INPUTS // (size * features))
        for start in range(0, len(places), most):
            yield size, places[start : start + most]


def stacked_gradients(module: nn.Module, images: Tensor, labels: Tensor) -> dict[str, Tensor]:
    """Return the gradients of the mean cross-entropy of k nodes with n examples each, stacked to shape (k, ...).

    ``module`` is a sequence of a `Flatten`, linear layers and elementwise activations, and holds the weights. ``images`` has
    shape (k, n, ...), and ``labels`` shape (k, n).
    """
    k, n = labels.shape
    copies = {name: array.detach().expand(k, *array.shape).requires_grad_() for name, array in module.named_parameters()}
    x = images.flatten(2)
    if n % _LINE:
        x = functional.pad(x, (0, 0, 0, -n % _LINE))
    x = x.mT  # (k, features, examples)
    for name, layer in module.named_children():
        if isinstance(layer, nn.Linear):
            x = torch.baddbmm(copies[f"{name}.bias"][:, :, None], copies[f"{name}.weight"], x)
        elif not isinstance(layer, nn.Flatten):
            x = layer(x)
    logits = x.mT[:, :n].flatten(0, 1)
    loss = functional.cross_entropy(logits, labels.flatten(), reduction="sum") / n
    return dict(zip(copies, torch.autograd.grad(loss, [*copies.values()]), strict=True))
