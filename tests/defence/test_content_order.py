"""The order of a round's updates depends on their bytes alone."""

import itertools
from types import SimpleNamespace

import torch

from flwr_robustcomp import Identity
from flwr_robustcomp.defence.round import by_content


def test_updates_that_differ_in_few_bytes_or_none_have_one_order():
    vectors = torch.ones(4, 5000)
    vectors[2:, 1] = torch.tensor([2.0, 3.0])  # outside the sample of bytes that is hashed first
    updates = [SimpleNamespace(reported_norm=None, payloads=[Identity().compress(x)]) for x in vectors]
    orders = {tuple(update.payloads[0].body for update in by_content(order)) for order in itertools.permutations(updates)}
    assert len(orders) == 1
