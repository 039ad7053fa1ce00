"""NNCodec (ISO/IEC 15938-17) as a peer. Install it with ``pip install --no-deps nncodec==2.1.3``, which compiles C++."""

from __future__ import annotations

import functools
import math
import os
import runpy
import sys
import time
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvgM

from flwr_robustcomp import Arraywise

Arrays = dict[str, np.ndarray]


@functools.cache
def _library() -> tuple[Any, Any]:
    """Return NNCodec's codec and its sparsifier, without its example applications, which need torchvision and OpenCV."""
    sys.modules["nncodec.framework"] = mock.Mock()
    from nncodec import nnc

    sparsification = runpy.run_path(str(Path(nnc.__file__).parents[1] / "framework/applications/utils/sparsification.py"))
    return nnc, sparsification["stats_based_sparsific_v2"]


class NNCodecAvg(FedAvgM):
    """FedAvgM whose updates and model changes pass through NNCodec, with error feedback in both directions and no defence.

    The quantiser's ``step`` is a multiple of the root mean square of the first difference in each direction. The sparsifier
    drops entries below ``threshold`` standard deviations. Running statistics and integers travel exactly, as ours do.
    """

    def __init__(self, step: float, threshold: float, momentum: float = 0.0, **options: Any) -> None:
        super().__init__(server_momentum=momentum, **options)
        self.step = step
        self.threshold = threshold
        self.fewer_bytes: list[float] = []
        self.seconds = {"nncodec": 0.0, "arraywise": 0.0}  # to encode and decode the same differences
        self._parameters: dict[str, int] = {}  # of the quantiser, by direction
        self._residuals: dict[int, Arrays] = defaultdict(dict)
        self._model: Arrays = {}
        self._replica: Arrays = {}
        self._bytes_down = 0

    def configure_train(self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid) -> Iterable[Message]:
        """Move the nodes' replica towards the model, and send it. The first model is dense."""
        self.current_arrays = arrays  # the momentum moves the model, not the replica
        model = self._model = _values(arrays)
        if server_round == 1:
            self._replica = model
            self._bytes_down = _size(model)
        else:
            change, self._bytes_down = self._transmit(_minus(self._replica, model), "down")
            self._replica = _minus(self._replica, change)
        return super().configure_train(server_round, _record(self._replica), config, grid)

    def aggregate_train(self, server_round: int, replies: Iterable[Message]) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Replace each update by its decoded form, and average."""
        replies = sorted(replies, key=lambda reply: reply.metadata.src_node_id)
        sizes = []
        for reply in replies:
            residual = self._residuals[reply.metadata.src_node_id]
            update = _minus(self._replica, _values(reply.content.array_records["arrays"]))
            update = {name: x + residual.get(name, 0) for name, x in update.items()}
            decoded, size = self._transmit(update, "up")
            residual.update(_minus(update, decoded))
            reply.content["arrays"] = _record(_minus(self._model, decoded))
            sizes.append(size + self._bytes_down)
        self.fewer_bytes.append(round(2 * _size(self._model) / float(np.mean(sizes)), 2))
        return super().aggregate_train(server_round, replies)

    def _transmit(self, difference: Arrays, direction: str) -> tuple[Arrays, int]:
        """Return a difference of models as decoded, and its bytes."""
        nnc, sparsify = _library()
        exact = {name: x for name, x in difference.items() if "running_" in name or not x.ndim}
        trained = {name: x.astype(np.float32) for name, x in difference.items() if name not in exact}
        flat = np.concatenate([x.ravel() for x in trained.values()])
        self._time_ours(flat, [x.shape for x in trained.values()])
        qp = self._parameters.setdefault(direction, round(4 * math.log2(self.step * math.sqrt(np.mean(flat**2)))))
        if self.threshold:
            trained, _, _ = sparsify(trained, delta=self.threshold, step=2 ** (qp / 4))
        named = {f"a{k}.{'weight' if x.ndim > 1 else 'bias'}": x for k, x in enumerate(trained.values())}

        began = time.process_time()
        stream = nnc.compress(
            named, os.devnull, qp=qp, nonweight_qp=qp - 16, use_dq=False, row_skipping=True, return_bitstream=True
        )
        size = len(stream) + _size(exact)
        decoded = nnc.decompress(stream)
        self.seconds["nncodec"] += time.process_time() - began
        return exact | {
            name: decoded[label].reshape(x.shape) for name, (label, x) in zip(trained, named.items(), strict=True)
        }, size

    def _time_ours(self, flat: np.ndarray, shapes: list[tuple[int, ...]]) -> None:
        began = time.process_time()
        ours = Arraywise(0.25).for_shapes(shapes)
        ours.decode_values(*ours.encode_values(flat, "float32"), flat.shape, "float32")
        self.seconds["arraywise"] += time.process_time() - began


def _values(arrays: ArrayRecord) -> Arrays:
    return {name: array.numpy() for name, array in arrays.items()}


def _record(arrays: Arrays) -> ArrayRecord:
    return ArrayRecord({name: Array(np.asarray(x)) for name, x in arrays.items()})


def _minus(first: Arrays, second: Arrays) -> Arrays:
    return {name: x - second[name] for name, x in first.items()}


def _size(arrays: Arrays) -> int:
    return sum(x.nbytes for x in arrays.values())
