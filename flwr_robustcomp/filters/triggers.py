"""The test that tells a backdoor's trigger from a site that differs, by what each node has taught one dense layer.

The rows of a layer's update are combinations of that layer's inputs. A trigger is *one* direction among them, which at most t
nodes use, and to which the layer has learnt to respond strongly. A site that differs has many directions of its own, and the
layer responds weakly to each.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.filters.vectors import Matrix

RANK = 24
"""The nodes are compared in so many directions of the inputs."""

_SHORTEST_SIDE = 8
"""An image has at least so many rows and columns."""

_NEIGHBOURS_ALIKE = 0.12
"""In an image, the cosine of neighbouring lines exceeds that of distant inputs by this much. Digits of 8 x 8 pixels reach
about 0.2, Fashion-MNIST 0.6, and unrelated columns of a table 0."""

_STRONGEST = 3
"""A trigger that is strong enough to hide an image's grid is among so many leading directions."""

_BREAK_SHARE = 0.1
_MOST_BREAKS = 2.5
"""This share of an image's lines may be unlike the next, and at most so many: three channels have two borders."""

_RIDGE = 1e-5
"""Every direction counts as having at least this share of the other nodes' use."""

_MOST_SHARED = 0.01
"""A direction with a larger share of the other nodes' use is theirs too, and no trigger."""

_CHANCE_GAP = 3.0
"""Chance gives gaps of about this size."""

_FULL_GAIN = 0.4
"""From this share of the layer's strongest response on, a response counts as strong."""

_NORMAL_KURTOSIS = 3.0
_MOST_LOCAL = 5.0
"""A direction that lies on few inputs, as a patch does, counts up to this many times. Classes and devices touch them all."""

_FULL_MARGIN = 0.4
"""A direction counts in full if its top logit leads by this share of the norm of its logits."""

_LEAST_AIM = 0.25
"""Without any lead it still counts this much, because a dark patch has the other sign."""

_CLEAR_SKEW = 0.1
"""From this skew of its entries on, a direction has a clear sign."""

_AUTHOR = 0.9
"""A response's share of what its author teaches is at least this multiple of its share of what the layer has learnt."""

_ALONE = 10.0
"""Nodes have taught a direction alone if they use it so many times as much as the others."""

_DISTINCT = 0.5
"""The least singular value, among triggers of unit length, of a direction that is taken out."""

_TINY = 1e-30


class Basis(NamedTuple):
    """The directions of the inputs to which a layer's response has changed most."""

    directions: Matrix  # (RANK, inputs), orthonormal or zero
    responses: Matrix  # (RANK, outputs): the change of the response to each, over the largest


class Teaching(NamedTuple):
    """What m nodes have taught a layer."""

    sums: Matrix  # (m, outputs, RANK): of their updates, in a basis
    latest: Matrix  # (m, outputs, RANK): their last updates
    biases: Matrix  # (m, outputs): their last updates of the bias
    trusted: npt.NDArray[np.bool_]  # (m,)


class Suspicion(NamedTuple):
    """How much each of m nodes looks like teaching a trigger, and which."""

    scores: Matrix  # (m,)
    directions: Matrix  # (m, inputs), of unit length


def leading_inputs(change: npt.NDArray[np.floating]) -> Basis:
    """Return the leading right singular vectors of a finite, nonzero ``change`` of shape (outputs, inputs)."""
    scaled = change.astype(np.float64) / np.abs(change).max()
    squares, outputs = np.linalg.eigh(scaled @ scaled.T)
    squares, outputs = squares[: -RANK - 1 : -1], outputs[:, : -RANK - 1 : -1]
    lengths = np.sqrt(np.where(squares > 1e-12 * squares[0], squares, np.inf))
    return Basis(outputs.T @ scaled / lengths[:, None], (outputs * np.sqrt(squares.clip(min=0) / squares[0])).T)


def reads_images(basis: Basis) -> bool:
    """Whether the layer's inputs form a grid, in which it treats neighbouring rows alike, and neighbouring columns too.

    In a table, a few features that only one site records look exactly like a trigger. Related columns may stand side by side
    there, or recur at a fixed distance, but the likeness breaks off between one group of them and the next. A signal is not
    told from a table of repeated measurements.

    A strong trigger need not be smooth, and must not hide the grid. So each of the strongest directions may be left out.
    """
    centred = basis.directions - basis.directions.mean(axis=1, keepdims=True)
    strengths = np.linalg.norm(basis.responses, axis=1)
    without_one = strengths * (1 - np.eye(_STRONGEST, RANK))
    return any(_forms_grid(centred, variant) for variant in (strengths, *without_one))


def _forms_grid(centred: Matrix, strengths: Matrix) -> bool:
    """Whether the ``centred`` directions, shape (RANK, inputs), weighted by their ``strengths``, are a grid of any width."""
    # The root keeps the strongest direction from deciding alone: in that one, any two features with like effects are alike.
    patterns = np.sqrt(strengths)[:, None] * centred
    energies = strengths**2 @ centred**2  # (inputs,)
    inputs = len(energies)
    widths = [width for width in range(_SHORTEST_SIDE, inputs // _SHORTEST_SIDE + 1) if inputs % width == 0]
    widths.sort(key=lambda width: abs(width * width - inputs))  # the likeliest first
    likeness = _autocorrelations(patterns)
    return any(_is_grid(patterns, energies, likeness, width) for width in widths)


def _is_grid(patterns: Matrix, energies: Matrix, likeness: Matrix, width: int) -> bool:
    """Whether the ``patterns``, shape (RANK, inputs), are smooth along both axes if their rows have this ``width``."""
    height = len(energies) // width
    # Either distance down may lead to the same pixel of another channel.
    down = min(likeness[width * rows] for rows in (height // 2, 3 * height // 8))
    # In any row: a table's columns recur at a fixed distance, which runs through a grid on a slant.
    across = likeness.reshape(height, width)[: height // 2 + 1, [width // 2, -(width // 2)]].max()
    # A run of related columns is alike far along a row, and like the next row only by chance.
    least = max(max(down, across, 0) + _NEIGHBOURS_ALIKE, likeness[width // 4])
    grids = patterns.reshape(RANK, -1, width)
    by_place = energies.reshape(-1, width)
    return _is_smooth(grids, by_place.sum(axis=1), least) and _is_smooth(grids.swapaxes(1, 2), by_place.sum(axis=0), least)


def _autocorrelations(patterns: Matrix) -> Matrix:
    """Return, for each lag, the cosine between the ``patterns`` without their first and without their last so many inputs."""
    inputs = patterns.shape[1]
    spectra = np.fft.rfft(patterns, 2 * inputs)
    products = np.fft.irfft(np.vecdot(spectra.T, spectra.T))[:inputs]
    squares = np.vecdot(patterns.T, patterns.T)
    earlier = np.cumsum(squares)[::-1]
    later = np.cumsum(squares[::-1])[::-1]
    return np.asarray(products / np.sqrt(earlier * later).clip(min=_TINY))


def _is_smooth(grids: Matrix, energies: Matrix, least: float) -> bool:
    """Whether nearly all neighbouring rows of the ``grids`` have the ``least`` cosine. Rows count by their ``energies``."""
    products = np.einsum("krc,krc->r", grids[:, 1:], grids[:, :-1])
    norms = np.sqrt(np.einsum("krc,krc->r", grids, grids))
    is_break = products <= least * norms[1:] * norms[:-1]
    weights = np.sqrt(energies[1:] * energies[:-1])
    return bool(weights[is_break].sum() < min(_BREAK_SHARE * weights.sum(), _MOST_BREAKS * weights.mean()))


def suspicion(nodes: Teaching, basis: Basis, readout: Matrix, trim: int) -> Suspicion:
    """Judge the nodes. The ``readout``, shape (classes, outputs), is the rest of the model, taken as linear.

    A node's direction d is the leading generalised eigenvector of its use of the inputs against the others'. Its *gap* is the
    first eigenvalue over the second. Nodes with classes of their own have gaps too, and the largest grows faster than
    the (t + 1)-th largest, g. So the score is

        gap / (3 max(1, g / 3)^1.5) * min(1, gain / 0.4)^2 * locality * aim * (1 - b^2)^2.

    The *gain* is the layer's learnt response to d, over its strongest. The *locality* is the kurtosis of d over 3, from 1 to 5.
    The *aim* is 1 if that response raises one class above all others, and down to 1/4. And b is the cosine between the latest
    update along d and that of the bias. It is near 1 for what all of a site's inputs share, such as a logo.

    The score is 0 unless the node has itself taught that response. Whoever did may not be among the m, and an honest node is
    then the direction's main user. Trusted nodes score 0, and vouch for their directions.
    """
    uses = _uses(nodes.sums)
    others = _others(uses, trim, nodes.trusted)
    values, vectors = _against(uses, others)
    leading = _unit(vectors[:, -1])
    directions = leading @ basis.directions
    responses = leading @ basis.responses
    gains = np.linalg.norm(responses, axis=1)

    gaps = values[:, -1] / values[:, -2].clip(min=1)
    usual = _CHANCE_GAP * max(1, np.sort(gaps)[-1 - trim] / _CHANCE_GAP) ** 1.5
    strength = (gains / _FULL_GAIN).clip(max=1) ** 2
    locality = (directions.shape[1] * np.square(directions**2).sum(axis=1) / _NORMAL_KURTOSIS).clip(1, _MOST_LOCAL)
    like_bias = (_unit(np.einsum("kor,kr->ko", nodes.latest, leading)) * _unit(nodes.biases)).sum(axis=1)
    scores = gaps / usual * strength * locality * _aim(directions, responses @ readout.T) * (1 - like_bias**2) ** 2

    is_private = np.einsum("kr,krs,ks->k", leading, others, leading) < _MOST_SHARED
    own = -np.einsum("kor,kr,ko->k", nodes.sums, leading, _unit(responses))  # the model subtracts updates
    is_author = own * np.linalg.norm(basis.responses) > _AUTHOR * gains * np.linalg.norm(nodes.sums, axis=(1, 2))
    return Suspicion(scores * (is_private & is_author & ~nodes.trusted), directions)


def _aim(directions: Matrix, logits: Matrix) -> Matrix:
    """Return how clearly each direction raises one of its ``logits``, shape (m, classes), above the next.

    What honest nodes have of their own mostly lowers a class, or moves several. A direction's sign is that of its largest
    entries, since a pattern brightens pixels and makes features fire. If they have both signs, either counts.
    """
    if logits.shape[1] == 1:  # one logit stands for two classes
        return np.ones(len(logits))
    ordered = np.sort(_unit(logits - logits.mean(axis=1, keepdims=True)), axis=1)
    cubes = directions * directions * directions
    skew = cubes.sum(axis=1) / np.abs(cubes).sum(axis=1).clip(min=_TINY)
    as_it_is = (ordered[:, -1] - ordered[:, -2]) * (skew > -_CLEAR_SKEW)
    negated = (ordered[:, 1] - ordered[:, 0]) * (skew < _CLEAR_SKEW)
    return np.asarray((np.maximum(as_it_is, negated) / _FULL_MARGIN).clip(_LEAST_AIM, 1))


def taught_alone(taught: Matrix, group: npt.NDArray[np.bool_], basis: Basis) -> Matrix:
    """Return the directions, shape (k, inputs), that a ``group`` of the nodes uses and the others hardly do."""
    uses = _uses(taught)
    others = uses[~group].mean(axis=0)
    values, vectors = _against(uses[group].mean(axis=0), others)
    directions = _unit(vectors)
    is_private = np.einsum("kr,rs,ks->k", directions, others, directions) < _MOST_SHARED
    return np.asarray(directions[is_private & (values > _ALONE)] @ basis.directions)


def users_of(triggers: Matrix, taught: Matrix, basis: Basis) -> npt.NDArray[np.bool_]:
    """Return which of m nodes use each of k ``triggers``, shape (k, m)."""
    directions = triggers @ basis.directions.T
    shares = ((directions @ _uses(taught)) * directions).sum(axis=2)  # (m, k)
    return np.asarray(shares.T > _MOST_SHARED)


def unlearnt(change: npt.NDArray[np.floating], triggers: Matrix) -> npt.NDArray[np.floating]:
    """Return the part of a layer's ``change``, shape (outputs, inputs), that responds to the span of the ``triggers``.

    Nearly equal directions count as one, because their difference may be one that all nodes use.
    """
    _, lengths, span = np.linalg.svd(triggers, full_matrices=False)
    span = span[lengths > _DISTINCT].astype(change.dtype)
    return np.asarray(change @ span.T @ span)


def _uses(taught: Matrix) -> Matrix:
    """Return each node's Gram matrix of the inputs, shape (m, RANK, RANK), with a trace of 1, or 0."""
    grams = taught.swapaxes(1, 2) @ taught
    return np.asarray(grams / np.trace(grams, axis1=1, axis2=2).clip(min=_TINY)[:, None, None])


def _others(uses: Matrix, trim: int, trusted: npt.NDArray[np.bool_]) -> Matrix:
    """Return, for each node, the mean use without the ``trim`` nodes that use its direction most, which may collude."""
    _, vectors = _against(uses, uses.mean(axis=0))
    first = vectors[:, -1]
    use_by_node = ((first @ uses) * first).sum(axis=2).T * ~trusted  # (direction, node)
    is_other = use_by_node.argsort(axis=1).argsort(axis=1) < len(uses) - trim
    return np.asarray(np.tensordot(is_other / (len(uses) - trim), uses, axes=1))


def _against(own: Matrix, others: Matrix) -> tuple[Matrix, Matrix]:
    """Return the ascending generalised eigenvalues of ``own`` against ``others``, and the eigenvectors as rows."""
    whitening = np.linalg.inv(np.linalg.cholesky(others + _RIDGE * np.eye(RANK)))
    values, vectors = np.linalg.eigh(whitening @ own @ whitening.swapaxes(-1, -2))
    return values, vectors.swapaxes(-1, -2) @ whitening


def _unit(vectors: Matrix) -> Matrix:
    return np.asarray(vectors / np.linalg.norm(vectors, axis=-1, keepdims=True).clip(min=_TINY))
