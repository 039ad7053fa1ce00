"""Local training takes the steps of torch's optimiser."""

import copy

import numpy as np
import pytest
import torch

from flwr_robustcomp.simulations.problems.training import LocalSGD, local_weights


@pytest.mark.parametrize("momentum", [0.0, 0.9])
def test_the_weights_are_those_of_torch_bit_for_bit(momentum):
    torch.manual_seed(0)
    module = torch.nn.Sequential(torch.nn.Linear(5, 4), torch.nn.BatchNorm1d(4), torch.nn.Linear(4, 3))
    module[0].bias.requires_grad_(False)
    module.unused = torch.nn.Parameter(torch.ones(2))
    inputs, labels = torch.randn(22, 5), torch.arange(22) % 3
    sgd = LocalSGD(batch_size=8, momentum=momentum)
    weights = local_weights(copy.deepcopy(module), module.state_dict(), inputs, labels, sgd, np.random.default_rng(0))
    optimizer = torch.optim.SGD(module.parameters(), lr=sgd.learning_rate, momentum=momentum)
    for batch in torch.from_numpy(np.random.default_rng(0).permutation(22)).split(8):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(module(inputs[batch]), labels[batch]).backward()
        optimizer.step()
    torch.testing.assert_close(weights, dict(module.state_dict()), rtol=0, atol=0)
