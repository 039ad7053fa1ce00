"""Classification of images or table rows, with a configurable data source, network, partition and training method."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from typing import Literal, get_args

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor
from torch.nn import functional

from flwr_robustcomp._internal.logits import logits_of
from flwr_robustcomp.clients.attacks.backdoors import EdgeCaseBackdoor
from flwr_robustcomp.clients.attacks.labels import DEFAULT_PATTERN, with_trigger
from flwr_robustcomp.clients.label_skew import Loss, logit_adjusted_loss
from flwr_robustcomp.clients.update import Reply
from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.errors import ConfigurationError, require, require_one_of
from flwr_robustcomp.randomness import generator, seeded_torch
from flwr_robustcomp.simulations.problems.augmentation import Augmentation
from flwr_robustcomp.simulations.problems.base import Relabel, root_sample, stamped, true_labels
from flwr_robustcomp.simulations.problems.hub import is_hub_name, load_hub
from flwr_robustcomp.simulations.problems.images import Split
from flwr_robustcomp.simulations.problems.models import (
    MODELS,
    ModelSpec,
    can_stack,
    device_of,
    load,
    load_saved,
    make_model,
    stacked_gradients,
    stacks_of,
    state_of,
)
from flwr_robustcomp.simulations.problems.partition import PartitionSpec, partition
from flwr_robustcomp.simulations.problems.sites import Sites, load_sites
from flwr_robustcomp.simulations.problems.sources import SOURCES, load_images
from flwr_robustcomp.simulations.problems.training import LocalSGD, SecondOrderStep, gradient, local_weights

Training = Literal["gradient", "minibatch", "local", "newton", "cubic"]
"""How a node trains: a full-batch or minibatch gradient, or new weights after local epochs, a Newton step or a cubic step."""

LossName = Literal["cross-entropy", "logit-adjusted"]

Batch = npt.NDArray[np.int64] | slice
"""The places of some examples among a node's own."""

_EVALUATED_AT_ONCE = 1000


class Classification:
    """Train a network to classify images or the rows of CSV files, with cross-entropy loss.

    Parameters
    ----------
    nodes : int
        The number of nodes.
    seed : int
        Seeds the partition, the initial weights, the minibatches and the choice of evaluation images.
    data : str
        "digits" (needs no files), "mnist", "cifar10", "folder", "csv", or "owner/name" for images on Hugging Face.
    data_dir : str, optional
        Folder of the images; see `read_folder`. Without one, mnist and cifar10 are downloaded by flwr-datasets. For "csv":
        a file, or a folder with a file per site. For a name on Hugging Face: a copy of its repository.
    label, site, features
        Column names; see `load_sites` and `load_hub`. Each site is a node; a single site is split by ``partition``.
    subset, image_size
        For a name on Hugging Face; see `load_hub`.
    samples : int, optional
        The number of training examples to use, drawn at random; by default all.
    model : str
        "mlp", "logistic", "cnn", "batch-norm-cnn", "resnet", "transformer", or "package.module:attribute".
    hidden, width, blocks : int
        The network's size; see `ModelSpec`.
    weights : str, optional
        A .safetensors or .npz file with the network's state dict, from which the training starts.
    partition : str
        "iid", "dirichlet", "shards", "sizes", "log-normal" or "rare-classes".
    alpha, shards, sizes, sigma, rare_nodes, rare_classes
        Options of the partition; see `PartitionSpec`.
    training : {"gradient", "minibatch", "local", "newton", "cubic"}
        Nodes reply with a gradient, or with weights after local epochs or one second-order step. For weights, the strategy's
        step_size is 1.
    loss : {"cross-entropy", "logit-adjusted"}
        What the nodes and the root train on. The prior of `logit_adjusted_loss` is the mix of all training examples.
    epochs, batch_size, learning_rate, momentum, optimizer, weight_decay, learning_rate_decay
        Options of "local"; see `LocalSGD`. "minibatch" draws ``batch_size`` images in each round.
    crop_padding, flip
        Random crops and flips in each epoch of "local"; see `Augmentation`. A backdoor's trigger is added after them.
    damping, smoothness, products
        Options of "newton" and "cubic"; see `SecondOrderStep`.
    eval_examples : int, optional
        The size of the fixed training and test subsets for evaluation; by default all images are used.
    device : str
        A torch device, or "auto" for the GPU that holds the network already, or else CUDA if it is available.

    Notes
    -----
    Metrics: ``accuracy`` on the test images and ``loss``, the mean cross-entropy on the training images with their true
    labels. Nodes send batch-norm statistics as they are. For a buffer that gets compressed, they send its change instead.
    """

    metric = "accuracy"
    better = "higher"
    labelled = True
    _prior: Tensor | None = None  # the counts of the classes, if the loss is adjusted
    _augmentation = Augmentation()
    _round = 0  # in which `train` calls `gradient`, so that dropout differs between rounds

    def __init__(
        self,
        nodes: int,
        seed: int,
        *,
        data: str = "digits",
        data_dir: str | None = None,
        label: str | None = None,
        site: str | None = None,
        features: Sequence[str] = (),
        subset: str | None = None,
        image_size: int | None = None,
        samples: int | None = None,
        model: str = "mlp",
        hidden: int = 1000,
        width: int = 16,
        blocks: int = 3,
        weights: str | None = None,
        partition: str = "iid",  # shadows the function on purpose: it is the scenario's word
        alpha: float = 0.5,
        shards: int = 2,
        sizes: Sequence[int] = (),
        sigma: float | None = None,
        rare_nodes: int | None = None,
        rare_classes: int | None = None,
        training: Training = "gradient",
        loss: LossName = "cross-entropy",
        epochs: int = 1,
        batch_size: int = 32,
        learning_rate: float = 0.1,
        momentum: float = 0.0,
        optimizer: Literal["sgd", "adam"] = "sgd",
        weight_decay: float = 0.0,
        learning_rate_decay: float = 1.0,
        crop_padding: int = 0,
        flip: bool = False,
        damping: float = 1.0,
        smoothness: float = 1.0,
        products: int = 20,
        eval_examples: int | None = None,
        device: str = "auto",
    ) -> None:
        require_one_of(get_args(Training), "problem.training", training)
        require_one_of(get_args(LossName), "problem.loss", loss)
        require(eval_examples is None or eval_examples >= 1, "problem.eval_examples", eval_examples, "at least 1")
        network = ModelSpec(name=model, hidden=hidden, width=width, blocks=blocks)
        spec = PartitionSpec(
            name=partition,
            alpha=alpha,
            shards=shards,
            sizes=tuple(sizes),
            sigma=sigma,
            rare_nodes=rare_nodes,
            rare_classes=rare_classes,
        )
        self._sgd = LocalSGD(
            epochs=epochs,
            batch_size=batch_size,
            learning_rate=learning_rate,
            momentum=momentum,
            optimizer=optimizer,
            weight_decay=weight_decay,
            learning_rate_decay=learning_rate_decay,
        )
        require(optimizer == "sgd" or training == "local", "problem.optimizer", optimizer, 'given with training = "local" only')
        order: Literal["newton", "cubic"] = "newton" if training == "newton" else "cubic"
        self._step = SecondOrderStep(order=order, damping=damping, smoothness=smoothness, products=products)
        chosen_device = None if device == "auto" else _device(device)
        self._seed = seed
        sites: Sites | None
        if is_hub_name(data):
            sites = load_hub(
                data, data_dir, subset=subset, label=label, site=site, features=tuple(features), image_size=image_size
            )
        else:
            for field, value in (("subset", subset), ("image_size", image_size)):
                require(value is None, f"problem.{field}", value, 'given with data = "owner/name" only')
            sites = _sites(data, data_dir, seed, label, site, features)
        self._images = load_images(data, data_dir) if sites is None else sites.examples
        for field, value in (("crop_padding", crop_padding), ("flip", flip)):
            require(not value or training == "local", f"problem.{field}", value, 'given with training = "local" only')
            require(not value or not (data == "csv" or self._images.flat), f"problem.{field}", value, "given with images only")
        self._augmentation = Augmentation(crop_padding=crop_padding, flip=flip)
        self._augmentation.check(self._images.shape)
        self.site_names = sites.names if sites is not None and len(sites.names) > 1 else []
        if sites is not None and self.site_names:
            sites.check_count(nodes)
            require(spec == PartitionSpec(), "problem.partition", partition, "left out where each site is a node")
            require(samples is None, "problem.samples", samples, "left out where each site is a node")
            shares = sites.shares
        else:
            shares = _shares(self._images.train.labels, nodes, seed, spec, samples)
        if self._images.flat and model in ("cnn", "batch-norm-cnn", "resnet", "transformer"):
            raise ConfigurationError(
                f"problem.model {model!r} needs images, got rows of {self._images.shape[2]} values, whose shape is ambiguous: "
                "save them as (n, height, width, channels)"
            )
        module = make_model(network, self._images.shape, self._images.classes, seed, chosen_device)
        if weights is not None:
            load_saved(module, weights)
        self._initial = {name: tensor.detach().to("cpu", copy=True) for name, tensor in state_of(module).items()}
        self._module = module
        self._is_own = model in MODELS
        self._device = device_of(module)
        self._buffers = frozenset(name for name, _ in module.named_buffers() if name in self._initial)
        self._unsaved = {name: own.clone() for name, own in module.named_buffers() if name not in self._initial}
        self._frozen = {name: self._initial[name] for name, own in module.named_parameters() if not own.requires_grad}
        self._stacks = model in ("mlp", "logistic") and loss == "cross-entropy" and can_stack(module)
        if loss == "logit-adjusted":
            self._prior = torch.bincount(self._images.train.labels, minlength=self._images.classes).clamp(min=1)
        self._aside = frozenset(slot.name for slot in Layout.of(self._initial).uncompressed)
        self._shares = shares
        self._held: dict[int, Split] = {}
        self._evaluated = [
            _some(split, eval_examples, generator(seed, f"evaluated {name}"))
            for name, split in (("train", self._images.train), ("test", self._images.test))
        ]
        self.training, self.classes = training, self._images.classes
        self.reply: Reply = "update" if training in ("gradient", "minibatch") else "weights"
        self.minibatches = training == "minibatch"

    def initial(self) -> dict[str, Tensor]:
        """Return the initial weights and buffers, from their file or else from torch's initialisation under the seed."""
        return {name: tensor.clone() for name, tensor in self._initial.items()}

    def num_examples(self, partition: int) -> int:
        """Return the number of a node's images."""
        return len(self._shares[partition])

    def gradient(self, partition: int, model: dict[str, Tensor], relabel: Relabel) -> dict[str, Tensor]:
        """Return the gradient of the node's mean loss by array name. ``relabel`` may poison the labels.

        Buffers have no gradient. A buffer's entry is its value after the forward pass or, if the buffer is to be compressed,
        its old value minus that value.
        """
        if self._stacks:
            return self._stacked([partition], model, [relabel], [slice(None)])[0]
        with self._seeded("gradient", round_=self._round, partition=partition):
            return self._gradient(model, *self._own(partition, relabel))

    def _seeded(self, purpose: str, *, round_: int = 0, partition: int = 0) -> AbstractContextManager[None]:
        """Seed torch's generators for a user's network. The built-in ones draw no random numbers."""
        return nullcontext() if self._is_own else seeded_torch(self._seed, purpose, round_=round_, partition=partition)

    def _set_mode(self, *, training: bool) -> None:
        if not self._is_own or self._module.training != training:  # a user's layers may each be in a mode of their own
            self._module.train(training)

    def _loss(self, labels: Tensor) -> Loss:
        """Return the loss of a node or a root, from all of its labels."""
        if self._prior is None:
            return functional.cross_entropy
        return logit_adjusted_loss(labels, self.classes, self._prior)

    def _gradient(
        self, model: dict[str, Tensor], images: Tensor, labels: Tensor, batch: Batch = slice(None)
    ) -> dict[str, Tensor]:
        self._set_mode(training=True)
        update = gradient(self._module, self._prepared(model), images[batch], labels[batch], self._loss(labels))
        for name in self._buffers - self._aside:
            update[name] = model[name].to(update[name].device) - update[name]
        return {name: tensor.cpu() for name, tensor in update.items()}

    def gradients(
        self, partitions: Sequence[int], model: dict[str, Tensor], relabels: Sequence[Relabel], round_: int
    ) -> list[dict[str, Tensor]]:
        """Return what `train` gives for each of some nodes that reply with gradients."""
        if not self._stacks or type(self) is not Classification:  # a subclass may train otherwise
            return [self.train(number, model, relabel, round_) for number, relabel in zip(partitions, relabels, strict=True)]
        batches = [self._minibatch(number, round_) if self.minibatches else slice(None) for number in partitions]
        return self._stacked(partitions, model, relabels, batches)

    def _stacked(
        self, partitions: Sequence[int], model: dict[str, Tensor], relabels: Sequence[Relabel], batches: Sequence[Batch]
    ) -> list[dict[str, Tensor]]:
        """Return a dense network's gradient on a batch of each node's examples. Batches of one size share a call."""
        load(self._module, self._prepared(model))
        rows = [self._shares[number][batch] for number, batch in zip(partitions, batches, strict=True)]
        gradients: list[dict[str, Tensor]] = [{} for _ in partitions]
        for size, places in stacks_of([*map(len, rows)], math.prod(self._images.shape)):
            examples = self._images.train.take(np.concatenate([rows[place] for place in places]))
            images = self._pixels(examples.pixels).reshape(-1, size, *self._images.shape)
            labels = examples.labels.view(-1, size)
            for i, place in enumerate(places):
                if relabels[place] is not true_labels:
                    images[i], labels[i] = (part[batches[place]] for part in self._own(partitions[place], relabels[place]))
            for name, stacked in stacked_gradients(self._module, images, labels).items():
                for place, array in zip(places, stacked.unbind(), strict=True):
                    gradients[place][name] = array
        return gradients

    def _minibatch(self, partition: int, round_: int) -> Batch:
        rng = generator(self._seed, "minibatches", round_=round_, partition=partition)
        return rng.permutation(self.num_examples(partition))[: self._sgd.batch_size]

    def train(self, partition: int, model: dict[str, Tensor], relabel: Relabel, round_: int) -> dict[str, Tensor]:
        """Train on a node's data as the ``training`` setting says; return a gradient, or the new weights and buffers."""
        if self.training == "gradient":
            self._round = round_
            try:
                return self.gradient(partition, model, relabel)
            finally:
                self._round = 0
        with self._seeded("local training", round_=round_, partition=partition):
            if not self.minibatches:
                rng = generator(self._seed, "minibatches", round_=round_, partition=partition)
                return self._trained(model, self._split_of(partition), relabel, rng, self._sgd, round_)
            drawn = self._minibatch(partition, round_)
            if self._stacks:
                return self._stacked([partition], model, [relabel], [drawn])[0]
            if relabel is true_labels and self._prior is None:  # then nothing reads the node's other examples
                batch = self._images.train.take(self._shares[partition][drawn])
                return self._gradient(model, self._pixels(batch.pixels), batch.labels.to(self._device))
            return self._gradient(model, *self._own(partition, relabel), drawn)

    def _trained(
        self, model: dict[str, Tensor], split: Split, relabel: Relabel, rng: np.random.Generator, sgd: LocalSGD, round_: int
    ) -> dict[str, Tensor]:
        self._set_mode(training=True)
        images = self._pixels(split.pixels)
        labels = relabel(split.labels, self._images.classes).to(self._device)
        loss = self._loss(labels)

        def vary(originals: Tensor) -> Tensor:
            return stamped(self._augmentation(originals, rng), relabel)

        if self.training == "local":
            weights = local_weights(self._module, self._prepared(model), images, labels, sgd, rng, round_, loss, vary)
        else:
            weights = self._step.weights(self._module, self._prepared(model), vary(images), labels, loss=loss)
        weights |= {name: model[name] for name in self._frozen}
        return {name: tensor.cpu() for name, tensor in weights.items()}

    def train_root(self, samples: int, model: dict[str, Tensor], round_: int, epochs: int = 1) -> dict[str, Tensor]:
        """Train like a node on the server's ``samples`` clean images, and return the gradient or the new weights.

        ``epochs`` multiplies a node's number of local epochs.
        """
        root = self._root(samples)
        with self._seeded("root training", round_=round_):
            if self.reply == "update":
                return self._gradient(model, self._pixels(root.pixels), root.labels.to(self._device))
            sgd = replace(self._sgd, epochs=epochs * self._sgd.epochs)
            rng = generator(self._seed, "root minibatches", round_=round_)
            return self._trained(model, root, true_labels, rng, sgd, round_)

    @torch.no_grad()
    def root_loss(self, samples: int, model: dict[str, Tensor]) -> float:
        """Return the mean cross-entropy on the server's clean data set of ``samples`` images, in evaluation mode."""
        return self._measure(model, self._root(samples))[0]

    def attackers_sample(self, samples: int, relabel: Relabel) -> tuple[torch.nn.Module, Tensor, Tensor]:
        """Return the network, and the images and labels of up to ``samples`` training examples that ``relabel`` may poison."""
        rows = generator(self._seed, "attackers' sample").permutation(len(self._images.train))[:samples]
        sample = self._images.train.take(rows)
        labels = relabel(sample.labels, self._images.classes).to(self._device)
        return self._module, stamped(self._pixels(sample.pixels), relabel), labels

    def _root(self, samples: int) -> Split:
        return self._images.train.take(root_sample(self._seed, samples, len(self._images.train)))

    @torch.no_grad()
    def evaluate(self, model: dict[str, Tensor]) -> dict[str, float]:
        """Return test accuracy and training loss, in evaluation mode."""
        (loss, _), (_, hits) = (self._measure(model, split) for split in self._evaluated)
        return {"accuracy": hits, "loss": loss}

    @torch.no_grad()
    def backdoor(self, model: dict[str, Tensor], size: int, target: int, pattern: str = DEFAULT_PATTERN) -> float:
        """Add a backdoor trigger of width ``size`` to non-``target`` test images; return the share classified as ``target``."""
        _, test = self._evaluated
        others = test.take((test.labels != target).nonzero().flatten())
        logits = torch.cat(self._logits(model, others, lambda images: with_trigger(images, size, pattern)))
        return int((logits.argmax(dim=1) == target).sum()) / len(others)

    @torch.no_grad()
    def edge_case_success(self, model: dict[str, Tensor], attack: EdgeCaseBackdoor) -> float:
        """Return the share of an attack's held-out edge cases that are classified as its ``target``."""
        pixels = attack.cases(self._images.shape, held_out=True) * self._images.white
        targets = torch.full((len(pixels),), attack.target, device="cpu")
        return self._measure(model, Split(pixels, targets))[1]

    def _logits(self, model: dict[str, Tensor], split: Split, mark: Callable[[Tensor], Tensor] = lambda x: x) -> list[Tensor]:
        """Return the logits of a split's images in evaluation mode, batch by batch. ``mark`` may add a trigger to them."""
        self._set_mode(training=False)
        load(self._module, self._prepared(model))
        with self._seeded("evaluation"):
            return [
                logits_of(self._module(mark(self._pixels(pixels)))) for pixels in torch.split(split.pixels, _EVALUATED_AT_ONCE)
            ]

    def _measure(self, model: dict[str, Tensor], split: Split) -> tuple[float, float]:
        """Return the mean cross-entropy and the accuracy on a split."""
        loss = hits = 0.0
        batches = torch.split(split.labels.to(self._device), _EVALUATED_AT_ONCE)
        for logits, labels in zip(self._logits(model, split), batches, strict=True):
            loss += float(functional.cross_entropy(logits, labels, reduction="sum"))
            hits += float((logits.argmax(dim=1) == labels).sum())
        return loss / len(split), hits / len(split)

    def _own(self, partition: int, relabel: Relabel) -> tuple[Tensor, Tensor]:
        """Return a node's images, shape (n, channels, height, width), and labels, after any poisoning by ``relabel``."""
        split = self._split_of(partition)
        pixels = stamped(self._pixels(split.pixels), relabel)
        return pixels, relabel(split.labels, self._images.classes).to(self._device)

    def _split_of(self, partition: int) -> Split:
        if partition not in self._held:  # cached: the same process trains this node in every round
            self._held[partition] = self._images.train.take(self._shares[partition])
        return self._held[partition]

    def _pixels(self, pixels: Tensor) -> Tensor:
        return self._images.scaled(pixels.to(self._device))

    def _prepared(self, model: dict[str, Tensor]) -> dict[str, Tensor]:
        """Reset the unsaved buffers, which all nodes of a process share, and return the model on the device.

        Frozen parameters get their initial values back, because a compressor or an attack may have moved them.
        """
        for name, initial in self._unsaved.items():
            layer, _, attribute = name.rpartition(".")
            setattr(self._module.get_submodule(layer), attribute, initial.clone())
        return {name: tensor.to(self._device) for name, tensor in {**model, **self._frozen}.items()}


def _shares(labels: Tensor, nodes: int, seed: int, spec: PartitionSpec, samples: int | None) -> list[np.ndarray]:
    if samples is None:
        return partition(labels.numpy(), nodes, seed, spec)
    require(nodes <= samples <= len(labels), "problem.samples", samples, f"in [nodes = {nodes}, {len(labels)}]")
    drawn = generator(seed, "training samples").permutation(len(labels))[:samples]
    return [drawn[share] for share in partition(labels.numpy()[drawn], nodes, seed, spec)]


def _sites(
    data: str, path: str | None, seed: int, label: str | None, site: str | None, features: Sequence[str]
) -> Sites | None:
    """Load CSV data by site (data owner); None unless ``data`` is "csv". ``label``, ``site`` and ``features`` name columns."""
    require_one_of([*sorted([*SOURCES, "csv"]), "owner/name"], "problem.data", data)
    if data != "csv":
        for field, value in (("label", label), ("site", site), ("features", features)):
            require(not value, f"problem.{field}", value, 'given with data = "csv" or "owner/name" only')
        return None
    if not path or not label:
        raise ConfigurationError(
            f'problem.data_dir and problem.label must be given with data = "csv", got {path!r} and {label!r}'
        )
    return load_sites(path, seed, label=label, site=site, features=features)


def _some(split: Split, count: int | None, rng: np.random.Generator) -> Split:
    if count is None or count >= len(split):
        return split
    return split.take(rng.permutation(len(split))[:count])


def _device(name: str) -> torch.device:
    try:
        device = torch.device(name)
        torch.zeros(1, device=device)
    except (RuntimeError, AssertionError) as error:
        require(False, "problem.device", name, f"auto or a device of torch's that is there ({str(error).splitlines()[0]})")
    return device
