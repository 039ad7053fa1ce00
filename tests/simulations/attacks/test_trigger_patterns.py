"""A backdoor's pattern reaches both the attackers' training and the recorded success."""

import pytest
import torch

from flwr_robustcomp.clients import BackdoorTrigger
from flwr_robustcomp.clients.attacks import labels
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.simulations import Scenario, run_scenario
from flwr_robustcomp.simulations.problems import Digits, classification, digits

NOISE = torch.tensor([[0xE2, 0x6E], [0x06, 0xF8]]) / 255  # the top bytes of splitmix64 from the seed 0


class CornerOnly(Digits):
    def backdoor(self, model, size, target):
        return size / 8


class Striped(BackdoorTrigger):
    name = "striped-backdoor"

    def __init__(self, target=0, size=2, share=0.5, **options):
        super().__init__(target, size, share, **options)
        self.pattern = "stripes"


def run(problem="digits", name="backdoor", **attack):
    fields = {"problem": problem, "nodes": 3, "byzantine": 1, "rounds": 1, "compressor": "identity", "strategy": "fed-avg"}
    return run_scenario(Scenario.parse(fields | {"attack": {"name": name, **attack}}))[-1]


@pytest.mark.parametrize(("shape", "columns"), [((2, 16), 4), ((2, 3, 4, 6), 6)])
def test_the_centre_is_replaced_by_fixed_noise(shape, columns):
    images = torch.zeros(shape)
    marked, clean = BackdoorTrigger(pattern="centre").stamp(images)
    margin = columns // 2 - 1
    assert marked.reshape(-1, 4, columns).allclose(torch.nn.functional.pad(NOISE, (margin, margin, 1, 1)))
    assert not clean.any()
    assert not images.any()


@pytest.mark.parametrize("shape", [(16,), (4, 4), (3, 4, 4)])
def test_the_default_trigger_shows_on_every_ground_and_is_white_on_a_dark_one(shape):
    grounds = torch.linspace(0, 1, 21)
    images = torch.stack([torch.full(shape, ground) for ground in grounds])
    marked = BackdoorTrigger(share=1.0).stamp(images)
    assert (marked - images).abs().flatten(1).amax(dim=1).min() >= 0.25 - 1e-6
    assert torch.equal(marked[grounds < 0.7], BackdoorTrigger(share=1.0, pattern="corner").stamp(images)[grounds < 0.7])
    assert torch.equal(BackdoorTrigger(share=1.0).stamp(marked[:1]), marked[:1])  # a white corner in a dark image


def test_a_blend_is_a_fifth_of_fixed_noise():
    assert BackdoorTrigger(pattern="blend").stamp(torch.full((1, 1, 2, 2), 0.5)).allclose(0.4 + NOISE / 5)


@pytest.mark.parametrize(
    ("problem", "name", "pattern"),
    [("digits", "backdoor", "centre"), ("digits", "faint-backdoor", "blend"), ("classification", "boxed-backdoor", "blend")],
)
def test_training_and_success_use_the_same_pattern(monkeypatch, problem, name, pattern):
    uses = set()
    for module, use in [(labels, "training"), (digits, "success"), (classification, "success")]:

        def record(images, size, pattern="corner", use=use):
            uses.add((use, pattern))
            return images

        monkeypatch.setattr(module, "with_trigger", record)
    run(problem, name, pattern=pattern)
    assert uses == {("training", pattern), ("success", pattern)}


def test_classes_that_know_no_patterns_keep_working():
    assert Striped().params == {"target": 0, "size": 2, "share": 0.5}
    assert run(f"{__name__}:CornerOnly", f"{__name__}:Striped")["backdoor"] == 0.25
    assert run(f"{__name__}:CornerOnly", pattern="corner")["backdoor"] == 0.25


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: run(pattern="center"), "pattern must be one of contrast, corner, centre, blend, got 'center'"),
        (lambda: run(pattern="blend", size=2), "attack.size must be left out with the pattern 'blend', got 2"),
        (lambda: BackdoorTrigger(pattern="blend", size=4), "size must be left out with the pattern 'blend', got 4"),
        (lambda: run(pattern="centre", size=9), "size must be at most 8 for images of 8 x 8 pixels, got 9"),
        (lambda: run(f"{__name__}:CornerOnly", pattern="centre"), "attack.pattern must be 'corner' .* got 'centre'"),
        (lambda: labels.with_trigger(torch.zeros(3, 5), 2, "centre"), r"images must be of shape .* got \(3, 5\)"),
        (lambda: labels.with_trigger(torch.zeros(3, 4).byte(), 2, "centre"), "images must be floats .* got torch.uint8"),
    ],
)
def test_a_trigger_that_cannot_apply_is_refused(call, message):
    with pytest.raises(ConfigurationError, match=message):
        call()
