"""The logit-adjusted loss: its formula, what it accepts, and that it brings the nodes' gradients together."""

import pickle
from collections import Counter

import numpy as np
import pytest
import torch
from torch.nn import functional

from flwr_robustcomp.clients import logit_adjusted_loss
from flwr_robustcomp.errors import ConfigurationError
from tests.support.effort import effort

CLASSES = 5
LOGITS = torch.randn(6, CLASSES, generator=torch.Generator().manual_seed(0))
TARGETS = torch.tensor([0, 0, 0, 1, 1, 3])


@pytest.mark.parametrize("seed", range(effort(5, 100)))
def test_it_is_the_documented_formula(seed):
    rng = np.random.default_rng(seed)
    labels = rng.choice(CLASSES, 40, p=rng.dirichlet([0.3] * CLASSES))
    prior = rng.uniform(1, 9, CLASSES)
    ratios = (np.bincount(labels, minlength=CLASSES) / len(labels)) / (prior / prior.sum())
    expected = functional.cross_entropy(LOGITS + torch.tensor(np.log(0.9 * ratios + 0.1)), TARGETS)
    assert logit_adjusted_loss(labels, CLASSES, prior)(LOGITS, TARGETS).item() == pytest.approx(expected.item(), rel=1e-5)


@pytest.mark.parametrize(("labels", "prior"), [(range(CLASSES), None), ([0, 0, 0, 1, 2, 3, 4], [3, 1, 1, 1, 1]), ([], None)])
def test_a_node_with_the_usual_mix_or_no_examples_gets_the_plain_loss(labels, prior):
    adjusted = logit_adjusted_loss(labels, CLASSES, prior)(LOGITS, TARGETS)
    torch.testing.assert_close(adjusted, functional.cross_entropy(LOGITS, TARGETS))


@pytest.mark.parametrize("seed", range(effort(5, 100)))
def test_a_nodes_mix_pulls_the_biases_a_tenth_as_hard(seed):
    rng = np.random.default_rng(seed)
    labels = torch.from_numpy(rng.choice(CLASSES, 200, p=rng.dirichlet([0.2] * CLASSES)))

    def pull(loss):
        biases = torch.zeros(CLASSES, requires_grad=True)
        return torch.autograd.grad(loss(biases.expand(len(labels), -1), labels), biases)[0]

    torch.testing.assert_close(pull(logit_adjusted_loss(labels, CLASSES)), pull(functional.cross_entropy) / 10)


def test_it_takes_pixels_padding_and_half_precision():
    targets = torch.cat([TARGETS, torch.tensor([-100, -100])]).view(2, 2, 2)
    pixels = torch.cat([LOGITS, LOGITS[:2]]).view(2, 2, 2, CLASSES).movedim(-1, 1)
    flat = logit_adjusted_loss(TARGETS.to(torch.uint8), CLASSES)(LOGITS, TARGETS)
    torch.testing.assert_close(logit_adjusted_loss(targets, CLASSES)(pixels, targets), flat)
    assert logit_adjusted_loss(TARGETS, CLASSES)(LOGITS.bfloat16(), TARGETS).item() == pytest.approx(flat.item(), rel=0.02)


@pytest.mark.parametrize("labels", [TARGETS.tolist(), list(TARGETS), TARGETS.split(4), TARGETS.split(3), TARGETS[:, None]])
def test_labels_may_come_singly_or_in_batches(labels):
    torch.testing.assert_close(logit_adjusted_loss(labels, CLASSES).offsets, logit_adjusted_loss(TARGETS, CLASSES).offsets)


def test_a_prior_with_keys_is_read_by_them():
    by_count = logit_adjusted_loss(TARGETS, CLASSES, Counter({4: 9, 2: 7, 0: 3, 1: 2, 3: 1}))
    torch.testing.assert_close(by_count.offsets, logit_adjusted_loss(TARGETS, CLASSES, [3, 2, 7, 1, 9]).offsets)


def test_it_pickles_and_does_not_travel_with_a_model_that_holds_it():
    model = torch.nn.ModuleDict({"criterion": logit_adjusted_loss(TARGETS, CLASSES)})
    assert pickle.loads(pickle.dumps(model))["criterion"](LOGITS, TARGETS) == model["criterion"](LOGITS, TARGETS)
    assert not model.state_dict()


@pytest.mark.parametrize(
    ("arguments", "field"),
    [
        (([0, CLASSES], CLASSES), "labels"),
        (([0, -1], CLASSES), "labels"),
        ((["cat", "dog"], CLASSES), "labels"),
        (([0.5], CLASSES), "labels"),
        ((functional.one_hot(TARGETS, CLASSES), CLASSES), "labels"),
        (([(LOGITS, 0)], CLASSES), "labels"),
        (([0], CLASSES, {"cat": 1}), "prior"),
        (([0], 1), "num_classes"),
        (([0], CLASSES, [1, 1]), "prior"),
        (([0], CLASSES, [1, 1, 1, 1, 0]), "prior"),
        (([], CLASSES, "even"), "prior"),
        (([0], CLASSES + 1), "the shape of the logits"),
    ],
)
def test_bad_input_is_named(arguments, field):
    with pytest.raises(ConfigurationError, match=f"^{field} must"):
        logit_adjusted_loss(*arguments)(LOGITS, TARGETS)
