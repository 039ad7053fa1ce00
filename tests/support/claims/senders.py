"""Senders of their own bytes and norms, against Algorithm 1 as it is printed: sorted by what clients report."""

from __future__ import annotations

import numpy as np
import torch

from flwr_robustcomp.compressors import Compressor, L1Sign, SparseTernary, SphericalNet, TopK
from flwr_robustcomp.filters.clipping import shortest
from flwr_robustcomp.theory import progress
from tests.support.claims.adversarial import Crowd, share_of

_DRAWLESS: tuple[Compressor, ...] = (TopK(k=4), L1Sign(), SparseTernary(k=2), SphericalNet(block=2, bits=4))


def lies_about_norms(rng: np.random.Generator) -> float:
    """`progress` against arbitrary senders: any payload that decodes, with the smallest report that is believed of it."""
    compressor, crowd, d = _DRAWLESS[int(rng.integers(len(_DRAWLESS)))], Crowd.draw(rng), int(rng.integers(4, 7))
    gradient = torch.from_numpy(rng.standard_normal(d) ** rng.choice([1, 3]))
    size = float(gradient.norm())
    honest = compressor.decompress(compressor.compress(gradient))
    norms, sent = [size] * crowd.honest, [honest] * crowd.honest
    for _ in range(crowd.byzantine):
        aim = -gradient if rng.random() < 0.6 else torch.from_numpy(rng.standard_normal(d) ** 5)
        payload = compressor.compress(aim)  # whatever `check` accepts is Q of something
        report = compressor.norm_bounds(payload)[0]
        norms.append(size * (1 - 1e-9))  # a payload may be scaled with its report
        sent.append(compressor.decompress(payload) * size / report)
    step = torch.stack([sent[i] for i in shortest(norms, crowd.nodes - crowd.trim)]).mean(dim=0)
    delta = compressor.delta(d) or 0.0
    return share_of(1 - float(step @ gradient) / size**2, 1 - progress(delta, *crowd.shares))
