"""One node's reply is downloaded by itself: nothing that it does with its upload costs another node's."""

from __future__ import annotations

import copy
import gc
import json
import threading
import time
from collections.abc import Callable, Iterator
from unittest import mock

import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, Error, Message, MetricRecord, RecordDict
from flwr.supercore.inflatable import inflatable_utils
from flwr.supercore.inflatable.inflatable_object import add_header_to_object_body
from flwr.supercore.inflatable.inflatable_utils import pull_objects

from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.strategies import Arrivals
from flwr_robustcomp.strategies.streaming.downloads import Downloads
from flwr_robustcomp.strategies.streaming.grid import GridStream, Link, Overdue
from flwr_robustcomp.wire.flower import Metadata, assume_identity, envelope, with_sender
from flwr_robustcomp.wire.flower import announced as downloading
from flwr_robustcomp.wire.flower.announced import DownloadLimit, announced
from flwr_robustcomp.wire.flower.grids import PassingGrid
from tests.support.apps import app
from tests.wire.flower.superlink import Superlink


@pytest.fixture
def link() -> Iterator[Superlink]:
    assume_identity(1)
    link = Superlink()
    yield link
    link.missing.clear()
    _wait(lambda: not _downloads())


@pytest.fixture(params=["guarded", "public"])
def either_way(request, monkeypatch, caplog):
    """Run a test with Flower as it is, and without a private name, which must cost exactly one warning."""
    if request.param == "public":
        monkeypatch.setattr(downloading, "_CLIENTS", ("_renamed",))
    yield
    warnings = [record for record in caplog.get_records("call") if "without a size limit" in record.getMessage()]
    assert len(warnings) == (request.param == "public")


def _downloads() -> int:
    return sum(thread.name == "reply" for thread in threading.enumerate())


def _ask(nodes: int, round_: str = "request") -> dict[str, Message]:
    requests = {}
    for node in range(1, nodes + 1):
        message = with_sender(Message(RecordDict({"c": ConfigRecord({"node": node})}), node, "train"))
        envelope(message, f"{round_}-{node}")
        requests[message.metadata.message_id] = message
    return requests


def _metadata(requests: dict[str, Message]) -> dict[str, Metadata]:
    return {key: one.metadata for key, one in requests.items()}


def _reply(request: Message) -> Message:
    return Message(RecordDict({"answer": ConfigRecord({"to": request.metadata.message_id})}), reply_to=request)


def _answered(bursts: Iterator[list[Message]]) -> dict[str, bool]:
    """Return which requests have a reply, and whether it is an error."""
    return {one.metadata.reply_to_message_id: one.has_error() for burst in bursts for one in burst}


def _wait(condition: Callable[[], object]) -> None:
    end = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < end
        time.sleep(0.005)


@pytest.mark.slow
@pytest.mark.usefixtures("either_way")
def test_replies_come_as_flower_reads_them(link: Superlink) -> None:
    requests = _ask(3)
    for request in requests.values():
        link.announce(_reply(request))
    came = [one for burst in Downloads(link.grid()).pull(_metadata(requests)) for one in burst]
    assert [one.content for one in came] == [_reply(one).content for one in requests.values()]
    assert [one.metadata.src_node_id for one in came] == [1, 2, 3]


@pytest.mark.slow
@pytest.mark.usefixtures("either_way")
def test_a_node_that_is_offline_gets_an_error_unless_it_has_replied(link: Superlink) -> None:
    requests, link.offline = _ask(3), {1, 2}
    link.announce(_reply(requests["request-2"]))
    assert _answered(Downloads(link.grid()).pull(_metadata(requests))) == {"request-1": True, "request-2": False}


def test_a_refused_reply_does_not_stay_on_the_superlink(link: Superlink) -> None:
    requests = _ask(1)
    link.announce(reply := _reply(requests["request-1"]))
    assert _answered(Downloads(link.grid(), lambda: DownloadLimit(1, 1)).pull(_metadata(requests))) == {"request-1": True}
    assert link.confirmed == [reply.metadata.message_id]


def test_who_never_uploads_holds_up_nobody(link: Superlink) -> None:
    requests = _ask(4)
    for key, request in requests.items():
        link.announce(_reply(request), uploaded=key != "request-2")
    downloads = Downloads(link.grid())
    assert _answered(downloads.pull(_metadata(requests))) == {"request-1": False, "request-3": False, "request-4": False}
    left = {"request-2": requests["request-2"].metadata}
    assert _answered(downloads.pull(left)) == {}
    link.missing.clear()
    late: dict[str, bool] = {}
    _wait(lambda: late.update(_answered(downloads.pull(left))) or late)
    assert late == {"request-2": False}


@pytest.mark.parametrize(("nodes", "pause"), [(3, 0.5), (200, 2.0)])
def test_an_upload_is_asked_for_often_unless_there_are_many(
    nodes: int, pause: float, link: Superlink, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(inflatable_utils, "pull_objects", pulling := mock.Mock(wraps=pull_objects))
    requests = _ask(nodes)
    link.announce(_reply(requests["request-1"]))
    assert _answered(Downloads(link.grid()).pull(_metadata(requests))) == {"request-1": False}
    assert (pulling.call_args.kwargs["backoff_cap"], pulling.call_args.kwargs["max_tries_per_object"]) == (pause, None)


@pytest.mark.usefixtures("either_way")
def test_a_reply_that_cannot_be_read_costs_itself(link: Superlink) -> None:
    requests = _ask(3)
    for key, request in requests.items():
        link.announce(_reply(request), spoilt=key == "request-1")
    came = [one for burst in Downloads(link.grid()).pull(_metadata(requests)) for one in burst]
    assert [one.has_error() for one in came] == [True, False, False]
    assert came[0].metadata.src_node_id == 1
    assert str(came[0].error.reason).startswith("the reply cannot be downloaded: ")


def test_a_reply_that_is_too_large_is_not_downloaded_whole(link: Superlink) -> None:
    requests = _ask(2)
    large = RecordDict()
    large.update({str(i): ConfigRecord({"x": i.to_bytes(1000)}) for i in range(200)})
    link.announce(Message(large, reply_to=requests["request-1"]))
    link.announce(_reply(requests["request-2"]))
    came = [one for burst in Downloads(link.grid(), lambda: DownloadLimit(20_000)).pull(_metadata(requests)) for one in burst]
    assert [one.has_error() for one in came] == [True, False]
    assert "more than 20,000 bytes" in str(came[0].error.reason)
    assert link.sent < 60_000


def test_a_reply_is_of_the_node_that_was_asked(link: Superlink) -> None:
    requests = _ask(2)
    forged = _reply(requests["request-2"])  # the SuperLink checks the envelope, and the reply has an address of its own
    link.announce(forged, to=requests["request-1"])
    came = [one.metadata for burst in Downloads(link.grid()).pull(_metadata(requests)) for one in burst]
    assert [(one.src_node_id, one.reply_to_message_id) for one in came] == [(1, "request-1")]


def test_a_reply_is_complete_without_what_it_does_not_name(link: Superlink) -> None:
    """A SuperLink in memory keeps the first tree of an object, and a liar can announce another node's record before it does."""
    requests = _ask(1)
    link.announce(_reply(requests["request-1"]), besides="f" * 64)
    assert _answered(Downloads(link.grid()).pull(_metadata(requests))) == {"request-1": False}


def test_an_array_is_not_longer_than_a_reply_may_be(link: Superlink) -> None:
    requests = _ask(2)
    record = ArrayRecord({"x": Array("uint8", (1,), "numpy.ndarray", bytes(100_000))})
    body = json.dumps({"dtype": "uint8", "shape": [1], "stype": "numpy.ndarray", "arraychunk_ids": [0] * 1000}).encode()
    vars(record["x"])["deflate"] = lambda: add_header_to_object_body(body, record["x"])
    link.announce(Message(RecordDict({"arrays": record}), reply_to=requests["request-1"]))
    link.announce(_reply(requests["request-2"]))
    came = [
        one for burst in Downloads(link.grid(), lambda: DownloadLimit(1_000_000)).pull(_metadata(requests)) for one in burst
    ]
    assert [one.has_error() for one in came] == [True, False]
    assert "its arrays have more than 1,000,000 bytes" in str(came[0].error.reason)


def test_a_reply_has_few_bytes_outside_of_arrays(link: Superlink) -> None:
    requests = _ask(2)
    array = ArrayRecord({"x": Array("uint8", (50_000,), "numpy.ndarray", bytes(50_000))})
    link.announce(Message(RecordDict({"arrays": array}), reply_to=requests["request-1"]))
    link.announce(Message(RecordDict({"metrics": MetricRecord({"x": [300] * 25_000})}), reply_to=requests["request-2"]))
    most = DownloadLimit(100_000, 10_000)
    assert _answered(Downloads(link.grid(), lambda: most).pull(_metadata(requests))) == {"request-1": False, "request-2": True}


@pytest.mark.usefixtures("either_way")
def test_an_answer_that_cannot_be_read_costs_one_node(link: Superlink) -> None:
    """A tree can name the same objects so often, or so deep, that the SuperLink's answer is too large or cannot be parsed."""
    requests = _ask(3)
    for request in requests.values():
        link.announce(_reply(request))
    link.fatal = {"request-2"}
    came = _answered(Downloads(link.grid()).pull(_metadata(requests)))
    assert came == {"request-1": False, "request-2": True, "request-3": False}


def test_a_node_has_one_download_at_most(link: Superlink) -> None:
    downloads = Downloads(link.grid())
    for round_ in range(20):
        requests = _ask(1, f"round {round_}")
        link.announce(_reply(requests[f"round {round_}-1"]), uploaded=False)
        assert _answered(downloads.pull(_metadata(requests))) == {}
    _wait(lambda: _downloads() == 1)


def test_a_node_whose_download_takes_long_holds_up_one_round(link: Superlink, monkeypatch: pytest.MonkeyPatch) -> None:
    downloads = Downloads(link.grid())
    link.open.clear()
    for round_, longest in enumerate((0.1, 30.0)):
        monkeypatch.setattr("flwr_robustcomp.strategies.streaming.downloads._LONG", longest)
        requests = _ask(1, f"round {round_}")
        link.announce(_reply(requests[f"round {round_}-1"]))
        late = threading.Timer(25.0, link.open.set)  # who waits has a reply
        late.start()
        assert _answered(downloads.pull(_metadata(requests))) == {}
        late.cancel()
    link.open.set()


def test_who_never_uploads_is_lost_although_the_superlink_answers_for_it() -> None:
    overdue = Overdue()
    for round_ in range(3):
        assert not overdue.lost(1)
        requests = _ask(1, f"round {round_}")
        overdue.add(_metadata(requests))
        assert overdue.took(Message(Error(4, "Message Unavailable"), reply_to=requests[f"round {round_}-1"]))
    assert overdue.lost(1)


def test_the_end_of_a_run_ends_its_downloads(link: Superlink) -> None:
    requests = _ask(1)
    link.announce(_reply(requests["request-1"]), uploaded=False)
    downloads = Downloads(link.grid())
    assert _answered(downloads.pull(_metadata(requests))) == {}
    assert _downloads() == 1
    del downloads
    gc.collect()
    _wait(lambda: not _downloads())


def test_a_simulation_has_its_replies_at_once() -> None:
    with InProcessGrid(app(lambda w: w, []), 2) as grid:
        assert announced(grid, {}, DownloadLimit()) is None


def test_looks_are_further_apart_where_each_node_is_asked_about(link: Superlink) -> None:
    with InProcessGrid(app(lambda w: w, []), 2) as simulated:
        for grid, requests in ((link.grid(), 100), (simulated, 1)):
            downloads = Downloads(grid)
            assert _answered(downloads.pull(_metadata(_ask(100)))) == {}
            assert downloads.requests == requests


def test_a_grid_that_hides_flowers_says_once_that_its_limits_are_off(link, caplog):
    class Hiding(PassingGrid):
        __slots__ = ("_grid",)

    requests, downloads = _ask(1), Downloads(Hiding(link.grid()))
    link.announce(_reply(requests["request-1"]))
    assert [len(burst) for _ in range(2) for burst in downloads.pull(_metadata(requests))] == [1, 0]
    assert caplog.text.count("without a size limit") == 1


@pytest.mark.usefixtures("either_way")
def test_only_the_first_reply_to_a_request_counts(link):
    requests, downloads, came = _ask(1), Downloads(link.grid()), []
    for poll in range(2):
        for number in range(3):
            link.announce(Message(RecordDict({"c": ConfigRecord({"n": [poll, number]})}), reply_to=requests["request-1"]))
        came += [reply.content["c"]["n"] for burst in downloads.pull(_metadata(requests)) for reply in burst]
    assert came == [[0, 0]]


@pytest.mark.parametrize("size", [8_000, 12_000], ids=["taken", "refused"])
def test_further_replies_to_a_request_are_not_downloaded(link, size):
    requests, downloads = _ask(1), Downloads(link.grid(), lambda: DownloadLimit(10_000))
    for number in range(40):
        link.announce(Message(RecordDict({"c": ConfigRecord({"x": number.to_bytes(size)})}), reply_to=requests["request-1"]))
    assert len(list(downloads.pull(_metadata(requests)))) == 1
    assert link.sent < 2 * size


@pytest.mark.usefixtures("either_way")
def test_a_node_cannot_answer_for_another(link):
    requests = _ask(2)
    envelope(stolen := Message(RecordDict(), 3, "train"), "request-2")
    link.announce(Message(Error(0, "from node 3"), reply_to=stolen))
    link.announce(_reply(requests["request-2"]))
    assert _answered(Downloads(link.grid()).pull(_metadata(requests))) == {"request-2": False}


@pytest.mark.parametrize(
    "changed", [None, lambda: None, lambda *_, **__: {}], ids=["not callable", "other parameters", "other result"]
)
def test_a_changed_function_costs_the_limits_and_no_reply(link, monkeypatch, caplog, changed):
    requests, downloads = _ask(1), Downloads(link.grid())
    link.announce(_reply(requests["request-1"]))
    monkeypatch.setattr(inflatable_utils, "pull_objects", changed)  # the Grid has imported the original
    assert _answered(downloads.pull(_metadata(requests))) == {"request-1": False}
    assert caplog.text.count("without a size limit") == 1


def test_behind_a_wrapper_a_reply_counts_only_for_the_node_whose_request_it_names(link):
    requests = _ask(3)
    for named in ("request-1", "a guess"):  # node 1 claims to be node 2
        envelope(stolen := with_sender(Message(RecordDict(), 2, "train")), named)
        link.announce(Message(Error(0, "forged"), reply_to=stolen), to=requests["request-1"])
    link.announce(_reply(requests["request-2"]))
    came = [reply for burst in Downloads(PassingGrid(link.grid())).pull(_metadata(requests)) for reply in burst]
    assert [(reply.metadata.src_node_id, reply.has_error()) for reply in came] == [(1, True), (2, False)]


def test_a_node_that_knows_all_of_a_request_cannot_compute_its_id(link):
    class Hashing(PassingGrid):
        def push_messages(self, messages):
            ids.extend(message.object_id for message in messages)
            return ids

    request = with_sender(Message(RecordDict(), 2, "train"))
    ids, guess = [], request.object_id
    copies = [copy.deepcopy(request) for _ in range(20)]
    GridStream(Link(Hashing(link.grid()), Arrivals(), DownloadLimit, list), None).push(copies)
    assert len({guess, *ids}) == 21
    assert all(1 <= sent.metadata.ttl / request.metadata.ttl < 1.01 for sent in copies)
