"""Messages travel as a handful of objects, and nobody but Flower notices."""

import pytest
import torch
from flwr.app import Array, ArrayRecord, RecordDict
from flwr.supercore.inflatable.inflatable_object import get_all_nested_objects
from flwr.supercore.inflatable.inflatable_utils import inflate_object_from_contents

from flwr_robustcomp import Settings, configured_mod, to_arrays
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.simulations.attacks import HiddenAscent
from flwr_robustcomp.simulations.attacks.accomplice import Accomplice
from flwr_robustcomp.simulations.attacks.colluding_grid import ColludingGrid
from flwr_robustcomp.simulations.scenario.setup import knowledge_of
from flwr_robustcomp.strategies import Reason
from flwr_robustcomp.strategies.downlink.encoder import DownlinkEncoder
from flwr_robustcomp.wire import bundle
from tests.support.apps import app

GENERATOR = torch.Generator().manual_seed(0)
MODEL = {f"{i}.{name}": torch.rand(800, generator=GENERATOR) for i in range(25) for name in ("weight", "running_var")}


class Link:
    """An outermost mod that serialises as a deployment does, and counts each exchange's objects."""

    def __init__(self):
        self.objects = {}

    def __call__(self, message, context, call_next):
        down = self.carry(message)
        reply = call_next(message, context)
        key = context.node_config["partition-id"], message.metadata.message_type
        self.objects.setdefault(key, []).append(max(down, self.carry(reply)))
        return reply

    @staticmethod
    def carry(message):
        objects = {key: one.deflate() for key, one in get_all_nested_objects(message.content).items()}
        count = len(objects) + 1
        message.content = inflate_object_from_contents(message.content.object_id, objects)
        return count


def play(mods, config=None, rounds=3):
    config = config or {}
    strategy, client = Settings.from_run_config(config).make_strategy(), app(lambda w: {k: v * 0.9 for k, v in w.items()}, mods)
    with InProcessGrid(client, 5, run_config=config) as grid:
        result = strategy.start(grid, to_arrays(MODEL), rounds)
        rejected = [[(grid.partition_of[one.node_id], one.reason) for one in report.rejected] for report in strategy.reports]
    return bundle.entries_of(result.arrays), rejected


def on_first_node(mod):
    return lambda message, context, call_next: (
        call_next(message, context) if context.node_config["partition-id"] else mod(message, context, call_next)
    )


@pytest.mark.slow
@pytest.mark.parametrize("downlink", ["auto", "dense", "replica"])
def test_after_the_first_round_every_message_is_a_handful_of_objects_and_the_model_is_the_same(downlink, monkeypatch):
    link, config = Link(), {"robustcomp.downlink": downlink}
    bundled = play([link, configured_mod], config)
    assert len(link.objects) == 10 and all(max(later) <= 12 for _, *later in link.objects.values())
    at_once = {kind for (_, kind), (first, *_) in link.objects.items() if first <= 12}
    assert at_once == (set() if downlink == "dense" else {"train", "evaluate"})
    monkeypatch.setattr(DownlinkEncoder, "bundle", lambda self, messages: messages)
    link = Link()
    assert play([link, configured_mod], config) == bundled and not any(bundled[1])
    assert min(link.objects[0, "train"]) > 50


@pytest.mark.slow
def test_the_app_and_the_mods_around_ours_see_arrays():
    def outer(message, context, call_next):
        reply = call_next(message, context)
        assert "arrays" not in reply.content or "0.running_var" in reply.content["arrays"]
        return reply

    def inner(message, context, call_next):
        assert list(message.content) == ["arrays", "config"] and type(message.content["arrays"]) is ArrayRecord
        seen.append(list(message.content["arrays"]))
        return call_next(message, context)

    seen = []
    assert not any(play([Link(), outer, configured_mod, inner])[1]) and seen == [list(MODEL)] * 30


@pytest.mark.parametrize("key", ["arrays", "further"])
def test_a_malformed_bundle_rejects_its_sender_alone(key):
    def spoiling(message, context, call_next):
        reply = call_next(message, context)
        reply.content[key] = ArrayRecord({"robustcomp.bundle": Array("uint8", (3,), bundle.STYPE, b"bad")})
        return reply

    assert play([Link(), on_first_node(spoiling), configured_mod], rounds=1)[1] == [[(0, Reason.WIRE)]]


@pytest.mark.slow
@pytest.mark.parametrize("downlink", ["dense", "auto"])
def test_a_node_that_fails_on_its_first_bundle_misses_no_round_and_is_tried_once_more(downlink, caplog):
    def reading(message, context, call_next):
        message.content["arrays"]["0.weight"].numpy()
        return call_next(message, context)

    rejected = play([Link(), on_first_node(reading), configured_mod], {"robustcomp.downlink": downlink}, rounds=8)[1]
    assert not any(rejected)
    assert caplog.text.count("(train): it fails on its first packed message") == 2


@pytest.mark.slow
def test_a_node_that_fails_once_gets_bundles_again():
    def failing(message, context, call_next):
        assert (message.metadata.message_type, message.content["config"]["server-round"]) != ("train", 3)
        return call_next(message, context)

    play([link := Link(), on_first_node(failing), configured_mod], {"robustcomp.downlink": "dense"}, rounds=5)
    assert [count <= 12 for count in link.objects[0, "train"]] == [False, True, False, True]


def test_a_rounded_model_is_bundled_from_the_first_message_on_even_after_an_error_of_the_app():
    def failing(message, context, call_next):
        assert (message.metadata.message_type, message.content["config"]["server-round"]) != ("train", 1)
        return call_next(message, context)

    model = {f"layer{i}": torch.randn(2000, generator=GENERATOR) for i in range(10)}
    client = app(lambda w: {k: v * 0.9 for k, v in w.items()}, [link := Link(), configured_mod, on_first_node(failing)])
    with InProcessGrid(client, 5) as grid:
        Settings().make_strategy().start(grid, to_arrays(model), 2)
    assert len(link.objects) == 10 and max(map(max, link.objects.values())) <= 12


def test_per_node_models_with_one_backbone_upload_it_once():
    def size(*heads):
        contents = [RecordDict({"arrays": ArrayRecord({**backbone, "head": Array(torch.ones(4) * head)})}) for head in heads]
        sent = bundle.offering([(content, True) for content in contents])
        objects = {key: one for content in sent for key, one in get_all_nested_objects(content).items()}
        return sum(len(one.deflate()) for one in objects.values())

    backbone = to_arrays(MODEL)
    assert size(1, 2, 3, 4) < 1.5 * size(1)


@pytest.mark.slow
def test_flower_sees_no_record_change_its_type(caplog):
    play([configured_mod])
    strategy, client = (
        Settings().make_strategy(),
        app(lambda w: {k: v * 0.9 for k, v in w.items()}, [Accomplice(partitions=[0]), configured_mod]),
    )
    with InProcessGrid(client, 5) as grid:
        strategy.start(ColludingGrid(grid, HiddenAscent(), **knowledge_of(strategy, 5)), to_arrays(MODEL), 2)
    assert "was overwritten" not in caplog.text
