"""The backdoors of the literature: model replacement, the distributed backdoor, edge cases and Neurotoxin."""

from __future__ import annotations

import functools
import threading
from collections.abc import Mapping
from typing import Any, ClassVar

import numpy as np
import torch
from flwr.app import Context, Message
from flwr.clientapp.typing import ClientAppCallable
from torch import Tensor
from torch.optim.optimizer import register_optimizer_step_pre_hook

from flwr_robustcomp._internal.user_files import user_path
from flwr_robustcomp.clients.attacks.base import with_copied_state
from flwr_robustcomp.clients.attacks.labels import Backdoor, BackdoorTrigger
from flwr_robustcomp.clients.attacks.updates import Scaling
from flwr_robustcomp.clients.exchange import Exchange, TrainingMod
from flwr_robustcomp.clients.node import partition_of
from flwr_robustcomp.clients.update import Reply, check_reply, dense_update, packed_names, with_update
from flwr_robustcomp.compressors.packing.layout import DEFAULT_UNCOMPRESSED
from flwr_robustcomp.construction import copied
from flwr_robustcomp.errors import ConfigurationError, require


class ModelReplacement(BackdoorTrigger):
    """Train a backdoor, and scale the update so that the mean becomes the attacker's model (Bagdasaryan et al. 2020).

    Parameters
    ----------
    factor : float
        The paper's gamma: one over the attackers' share of the mean. The default suits one attacker among ten equal nodes.
    reply : {"weights", "update"}
        What the training function returns.
    **options
        Those of `BackdoorTrigger`.

    Notes
    -----
    The attack is meant for a single round on a trained model, so give it a `Schedule`. It is the paper's train-and-scale, and
    scales as FLPoison does. That also adds a cosine distance to the loss, but as a constant, which only shrinks the gradient.

    Examples
    --------
    >>> from flwr.clientapp import ClientApp
    >>> from flwr_robustcomp import configured_mod
    >>> from flwr_robustcomp.clients import ModelReplacement, Schedule
    >>> app = ClientApp(mods=[configured_mod, ModelReplacement(partitions=[3], schedule=Schedule(start=50, stop=50))])
    """

    name: ClassVar[str] = "model-replacement"
    batches: ClassVar[bool] = False

    def __init__(self, *, factor: float = 10.0, reply: Reply = "weights", **options: Any) -> None:
        require(factor >= 1, "factor", factor, "at least 1")
        super().__init__(**options)
        self.factor = factor
        self._scaling = Scaling(factor, reply=reply, partitions=self.partitions, schedule=self.schedule, seed=self.seed)

    def __call__(self, message: Message, context: Context, call_next: ClientAppCallable) -> Message:
        """Run the app. A Byzantine node trains with the trigger, and scales its update."""
        return self._scaling(message, context, functools.partial(super().__call__, call_next=call_next))


class DistributedBackdoor(BackdoorTrigger):
    """Let each attacker train on a part of the trigger, which is whole only in the test (DBA, Xie et al. 2020).

    Parameters
    ----------
    parts : int
        The number of parts, from 2 up to the ``size`` of a square trigger. With fewer attackers, some are never trained.
    part : int, optional
        The part that this node stamps, from 0. By default the attackers take them in turn, in the order of their partitions.
    **options
        Those of `BackdoorTrigger`.

    Notes
    -----
    A part is every ``parts``-th column of the trigger, so the whole is that of `BackdoorTrigger`, and the two can be compared.
    With ``size = 4`` and ``parts = 4``, each is a bar of four pixels, as in the paper, FLPoison and BackFed. Their bars lie
    flat and apart, in the top left corner. FLPoison also scales the update, as the paper does for a single round.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp.clients import DistributedBackdoor
    >>> DistributedBackdoor(part=1).stamp(torch.zeros(1, 3, 3))
    tensor([[[0., 0., 0.],
             [0., 1., 0.],
             [0., 1., 0.]]])
    """

    name: ClassVar[str] = "distributed-backdoor"
    batches: ClassVar[bool] = False

    def __init__(self, *, parts: int = 2, part: int | None = None, **options: Any) -> None:
        super().__init__(**options)
        require(parts >= 2, "parts", parts, "at least 2")
        require(parts <= self.size or self._pattern == "blend", "parts", parts, f"at most size = {self.size}")
        require(part is None or 0 <= part < parts, "part", part, f"in [0, {parts - 1}]")
        self.parts = parts
        self.part = part

    @property
    def params(self) -> Mapping[str, Any]:
        """Those of `BackdoorTrigger`, with ``parts`` and ``part``."""
        return {**super().params, "parts": self.parts, "part": self.part}

    def __call__(self, message: Message, context: Context, call_next: ClientAppCallable) -> Message:
        """Run the app, on a Byzantine node with that node's part of the trigger."""
        attack = copied(self)
        if self.part is None:
            partition = partition_of(context)
            rank = partition if self.partitions is None else sum(other < partition for other in self.partitions)
            attack.part = rank % self.parts
        return BackdoorTrigger.__call__(attack, message, context, call_next)

    def stamp(self, images: Tensor) -> Tensor:
        """Return the images with one ``part`` of the trigger on the leading fraction ``share``; without one, with all parts."""
        stamped = super().stamp(images)
        if self.part is None:
            return stamped
        columns = torch.arange(images.shape[-1], device=images.device)
        return torch.where(columns % self.parts == self.part, stamped, images)


_HELD_OUT_EVERY = 5


class EdgeCaseBackdoor(Backdoor):
    """Replace a fraction of the images by rare ones from your file, and label them `target` (Wang et al. 2020).

    Parameters
    ----------
    examples : str
        A .npy file with at least five images of the data set's size, as bytes or as floats in [0, 1]. Channels may come first
        or last. Every fifth image is held out, and the success is the share of those that the model classifies as ``target``.
    target, share
        As for `BackdoorTrigger`. A node takes the images in their order, and repeats them if it needs more.
    **options
        Those of `Attack`.

    Notes
    -----
    This is the paper's black-box attack, which changes only the data. FLPoison brings its own images for MNIST and CIFAR-10,
    and by default also projects and scales the update, as the paper's other two variants do. If it has too few edge cases, it
    leaves out clean images and repeats none.

    Examples
    --------
    >>> from flwr.clientapp import ClientApp
    >>> from flwr_robustcomp import configured_mod
    >>> from flwr_robustcomp.clients import EdgeCaseBackdoor
    >>> app = ClientApp(mods=[configured_mod, EdgeCaseBackdoor("sevens.npy", target=1, partitions=[3])])
    """

    name: ClassVar[str] = "edge-case-backdoor"

    def __init__(self, examples: str, target: int = 0, share: float = 0.5, **options: Any) -> None:
        super().__init__(target, share, **options)
        self.examples = examples

    @property
    def params(self) -> Mapping[str, Any]:
        """The constructor arguments ``examples``, ``target`` and ``share``."""
        return {"examples": self.examples, "target": self.target, "share": self.share}

    def stamp(self, images: Tensor) -> Tensor:
        """Return the images, with the leading fraction ``share`` replaced by edge cases."""
        marked = self._marked(len(images))
        cases = self.cases(images.shape[1:], held_out=False)
        rows = torch.arange(marked, device="cpu") % len(cases)
        return torch.cat([cases[rows].to(images), images[marked:]])

    def cases(self, shape: tuple[int, ...], *, held_out: bool) -> Tensor:
        """Return the edge cases for training, or else those that are ``held_out``, in the ``shape`` of one image."""
        cases = self._images
        if cases.dim() == 4 and cases.shape[1:] != shape:
            cases = cases.movedim(-1, 1)
        fits = [side for side in cases.shape[1:] if side > 1] == [side for side in shape if side > 1]
        require(fits, "attack.examples", tuple(self._images.shape), f"images of the shape {tuple(shape)}")
        is_held_out = torch.arange(len(cases), device="cpu") % _HELD_OUT_EVERY == 0
        return cases[is_held_out == held_out].reshape(-1, *shape)

    @functools.cached_property
    def _images(self) -> Tensor:
        try:
            with user_path(self.examples).open("rb") as file:
                images = np.lib.format.read_array(file, allow_pickle=False)
        except (OSError, ValueError) as error:
            raise ConfigurationError(f"attack.examples must be a .npy file, got {self.examples!r}: {error}") from error
        if images.dtype == np.uint8:
            images = images / 255
        is_enough = images.ndim > 1 and len(images) >= _HELD_OUT_EVERY
        require(is_enough, "attack.examples", images.shape, f"at least {_HELD_OUT_EVERY} images")
        is_scaled = images.dtype.kind == "f" and bool(((images >= 0) & (images <= 1)).all())
        require(is_scaled, "attack.examples", self.examples, "a file of bytes, or of floats in [0, 1]")
        return torch.from_numpy(images.astype(np.float32))


class Neurotoxin(BackdoorTrigger):
    """Train a backdoor without the weights that clean training moves most, so that it lasts longer (Zhang et al. 2022).

    Parameters
    ----------
    ratio : float
        The share of the weights that stay as they are, in (0, 1).
    share : float
        As for `BackdoorTrigger`, but all images by default, as in the paper. Clean images already keep a backdoor out of the
        weights that honest nodes move, so beside them the mask adds little.
    reply : {"weights", "update"}
        What the training function returns.
    **options
        Those of `BackdoorTrigger`.

    Notes
    -----
    List it after the compression mod. The node first trains without the trigger, and ranks the weights by that update. The
    paper ranks them by the last round's aggregate, and BackFed by the node's clean gradient, so most masked weights differ.
    Given the same mask, the update equals BackFed's. FLPoison ranks that gradient with its signs, trains only the lowest tenth,
    and also clips the update.

    The gradient is masked in each step of a `torch.optim` optimiser. With any other training, only the update is masked.

    Examples
    --------
    >>> from flwr.clientapp import ClientApp
    >>> from flwr_robustcomp import configured_mod
    >>> from flwr_robustcomp.clients import Neurotoxin, Schedule
    >>> app = ClientApp(mods=[configured_mod, Neurotoxin(partitions=[3], schedule=Schedule(start=50, stop=80))])
    """

    name: ClassVar[str] = "neurotoxin"
    batches: ClassVar[bool] = False

    def __init__(self, *, ratio: float = 0.1, share: float = 1.0, reply: Reply = "weights", **options: Any) -> None:
        require(0 < ratio < 1, "ratio", ratio, "in (0, 1)")
        check_reply(reply)
        super().__init__(share=share, **options)
        self.ratio = ratio
        self.reply = reply

    def __call__(self, message: Message, context: Context, call_next: ClientAppCallable) -> Message:
        """Run the app, on a Byzantine node twice."""
        return _MaskedTraining(self)(message, context, call_next)


class _MaskedTraining(TrainingMod):
    """The two trainings for one message."""

    _mask: Tensor  # (d,), with 0 for the weights that stay, and else 1

    def __init__(self, attack: Neurotoxin) -> None:
        super().__init__(attack.reply, DEFAULT_UNCOMPRESSED, None)
        self._attack = attack

    def concerns(self, message: Message, context: Context) -> bool:
        return self._attack.lies_to(message, context)

    def train(self, message: Message, context: Context, call_next: ClientAppCallable) -> Message:
        answer = self.ask(message, with_copied_state(context), call_next)
        if answer.has_error():
            return answer
        clean = self.exchange(message, answer)
        if packed_names(clean.arrays, clean.layout):
            raise ConfigurationError("mods must list Neurotoxin after the compression mod, got it before")
        update, _ = dense_update(clean.layout, clean.model, clean.arrays, self.reply)
        largest = update.abs().topk(round(self._attack.ratio * len(update))).indices
        self._mask = torch.ones_like(update).index_fill_(0, largest, 0)
        masks = {slot.name: self._mask[slot.start : slot.stop] for slot in clean.layout.compressed}
        marked = functools.partial(BackdoorTrigger.__call__, self._attack, call_next=call_next)
        with register_optimizer_step_pre_hook(_GradientMask(clean.model, masks)):
            return super().train(message, context, marked)

    def rewrite(self, exchange: Exchange, context: Context) -> None:
        update, buffers = dense_update(exchange.layout, exchange.model, exchange.arrays, self.reply)
        exchange.write(with_update(exchange.layout, exchange.model, update * self._mask, buffers, self.reply))


class _GradientMask:
    """An optimiser's hook. Parameters have no names there, so it knows each by its values before the first step."""

    def __init__(self, model: Mapping[str, Tensor], masks: Mapping[str, Tensor]) -> None:
        self._model = model
        self._unclaimed = dict(masks)
        self._masks: dict[Tensor, Tensor] = {}
        self._thread = threading.get_ident()  # hooks are process-wide

    def __call__(self, optimiser: torch.optim.Optimizer, *_: object) -> None:
        if threading.get_ident() != self._thread:
            return
        for group in optimiser.param_groups:
            for parameter in group["params"]:
                if parameter not in self._masks:
                    self._masks[parameter] = self._claim(parameter.detach())
                if parameter.grad is not None:
                    parameter.grad.mul_(self._masks[parameter])

    def _claim(self, parameter: Tensor) -> Tensor:
        values = parameter.cpu()
        for name in self._unclaimed:
            if torch.equal(self._model[name], values):
                return self._unclaimed.pop(name).view_as(values).to(parameter)
        return torch.ones_like(parameter)  # it is no part of the shared model
