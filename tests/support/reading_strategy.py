"""A strategy whose overrides read all replies, with an app and a model for it."""

from __future__ import annotations

import torch

from flwr_robustcomp import CompressionMod, L1Sign, NormThreshold, to_arrays
from tests.support.apps import app

MODEL = to_arrays({"w": torch.randn(3000, generator=torch.Generator().manual_seed(0))})
APP = app(lambda w: {"w": w["w"] / 2}, [CompressionMod(L1Sign())])


class Reading(NormThreshold):
    def aggregate_train(self, server_round, replies):
        assert sum(reply.content["metrics"]["num-examples"] for reply in replies) == 3 * len(replies) > 0
        result = super().aggregate_train(server_round, replies)
        assert len(list(replies)) == len(self.reports[-1].kept)
        return result

    def aggregate_evaluate(self, server_round, replies):
        assert isinstance(replies, list)
        return super().aggregate_evaluate(server_round, replies)
