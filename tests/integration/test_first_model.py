"""A node without a replica gets the whole model, and one that cannot read it gets the dense one."""

import numpy as np
import pytest
from flwr.app import Error, Message
from flwr.common.constant import ErrorCode
from flwr.server.strategy import FedAvg as OldFedAvg

from flwr_robustcomp import Arraywise, Checkpointed, Downlink, RobustCompressed, configured_mod, configured_strategy
from flwr_robustcomp.clients.incoming import ARRAYS
from flwr_robustcomp.wire.downlink.records import HEADER, UNPACKED
from tests.support import old_apps
from tests.support.federation import Federation, descend, noise, record
from tests.support.odd_node import DENSE, on_node_0, restarting, unheard


def sizes(federation, node=0):
    """Return the bits for each weight of "w" that a node got in each round of training."""
    rounds = range(1, len(federation.strategy.reports) + 1)
    return [
        round(32 * federation.bytes_down("train", t, node) / DENSE) for t in rounds if ("train", t, node) in federation.wire
    ]


def is_rounded(values):
    return not values.view(np.uint16)[..., ::2].any()


def test_changes_remove_the_rounding_error_and_the_server_never_has_it():
    def fit(model, node, round_):
        return {"w": model["w"] + (round_ == 1) * np.float32(2**-10) * noise(1), "b": model["b"] + np.float32(2**-10)}

    federation = Federation(fit, mod=unheard(1), nodes=3)
    final = federation.run({"w": noise(0), "b": np.zeros(3, np.float32)}, rounds=7)
    first, last = (abs(federation.received["train", t, 1]["w"] - final["w"]).mean() for t in (2, 7))
    assert is_rounded(federation.received["train", 2, 1]["w"]) and 0 < 10 * last < first < 2**-8
    assert abs(final["w"] - noise(0) - 2**-10 * noise(1)).mean() < first / 4


def train_rows(rows_in):
    def fit(model, node, round_):
        w, rows = model["w"].copy(), rows_in(round_)
        w[rows] += 0.02 * 0.3**round_ * noise(round_)[rows]
        return model | {"w": w}

    return fit


def test_rows_that_nobody_trains_cost_nothing_and_are_not_rounded():
    federation = Federation(train_rows(lambda _: slice(20)), mod=unheard(2), nodes=3)
    np.testing.assert_array_equal(federation.run(rounds=5)["w"][20:], noise(0)[20:])
    assert max(federation.bytes_down("train", t, 1) for t in range(2, 6)) < DENSE / 16 / 3
    assert is_rounded(federation.received["train", 3, 1]["w"][:20])
    assert all((model["w"][20:] == noise(0)[20:]).all() for model in federation.received.values())


def test_the_smallest_arrays_of_a_whole_model_are_not_rounded():
    start = {"w": noise(0, shape=(256, 256)), "first": noise(3, shape=(40, 40)), "second": noise(4, shape=(40, 80))}
    federation = Federation(lambda model, node, round_: {name: 0.9 * x for name, x in model.items()}, mod=unheard(1), nodes=2)
    federation.run(start, rounds=2)
    assert [name for name, x in federation.received["train", 2, 0].items() if not is_rounded(x)] == ["first"]
    assert federation.bytes_down("train", 2, 1) < sum(x.nbytes for x in start.values()) / 15


@pytest.mark.parametrize("arrays", [1, 3])
def test_a_node_checks_the_digest_and_mends_a_damaged_replica_in_the_same_round(arrays, caplog):
    def damaged(message, context, call_next):
        formats.append(message.content[HEADER]["format"] if HEADER in message.content else None)
        if len(formats) in (5, 6):
            context.state[ARRAYS] = record({name: array.numpy() + 1 for name, array in context.state[ARRAYS].items()})
        return configured_mod(message, context, call_next)

    formats, start = [], {f"w{i}": noise(i) for i in range(arrays)}
    federation = Federation(lambda model, node, round_: {n: 0.9 * x for n, x in model.items()}, mod=damaged, nodes=2)
    federation.run(start, rounds=4)
    assert formats[:6] == [3] * 6 and "cannot read the packed model" not in caplog.text
    assert [(len(r.kept), len(r.resent)) for r in federation.strategy.reports] == [(2, 0), (2, 0), (2, 2), (2, 0)]


def test_the_first_model_is_exact():
    exact = {
        "small": noise(3, shape=(30, 30)),
        "variance": noise(4, shape=(50, 50)) ** 2,
        "mean": noise(5, shape=(50, 50)),
        "bn.running_mean": noise(6, shape=(2000,)),
        "integers": np.rint(1000 * noise(7, shape=(50, 51))),
        "infinite": np.where(noise(8, shape=(50, 52)) > 2, -np.inf, noise(9, shape=(50, 52))),
        "mask": np.where(noise(8, shape=(50, 53)) > 0, 0.3, -0.7),
        "huge": 1e200 * noise(8, shape=(50, 54)).astype(float),
        "count": np.arange(2000),
    }
    federation = Federation(nodes=2)
    federation.run({"w": noise(0), **exact}, rounds=1)
    received = federation.received["train", 1, 0]
    assert [name for name, x in {"w": noise(0), **exact}.items() if x.tobytes() != received[name].tobytes()] == []


def test_a_newcomer_gets_ten_bits_for_a_trained_weight_and_a_restarted_node_the_dense_model():
    joining, restarted = Federation(mod=unheard(2)), Federation(mod=restarting(3))
    for federation in (joining, restarted):
        federation.run(rounds=4)
        assert sizes(federation, 1) == [27, 2, 2, 2]
    assert (sizes(joining), sizes(restarted)) == ([27, 2, 10, 2], [27, 2, 34, 2])


def test_a_node_whose_changes_are_gone_gets_only_the_arrays_that_train():
    def absent(message, context, call_next):
        if 1 < message.content["config"]["server-round"] < 5:
            return Message(Error(ErrorCode.NODE_UNAVAILABLE, "away"), reply_to=message)
        return configured_mod(message, context, call_next)

    def mod(message, context, call_next):
        requests.append(message.content.copy())
        return absent(message, context, call_next)

    requests = []
    federation = Federation(mod=on_node_0(mod))
    strategy = RobustCompressed(compressor=Arraywise(), downlink=Downlink(keep=1), fraction_evaluate=0.0)
    federation.run({"w": noise(0), "frozen": noise(8).T}, 5, strategy=strategy)
    assert [[*request["arrays"]] for request in requests[-2:]] == [["w"], ["w"]] and len(requests) == 5
    np.testing.assert_equal(federation.received["train", 5, 0], federation.received["train", 5, 1])


@pytest.mark.slow
def test_one_node_cannot_keep_the_others_rounded():
    def silent(message, context, call_next):
        reply = configured_mod(message, context, call_next)
        del reply.content["robustcomp.replica"]
        return reply

    federation = Federation(mod=on_node_0(silent), nodes=3)
    federation.run(rounds=11)
    assert [t for t in range(1, 12) if is_rounded(federation.received["train", t, 1]["w"])] == [2, 10]


@pytest.mark.slow
def test_a_resumed_run_rounds_as_the_uninterrupted_one(tmp_path):
    start = {"w": noise(0), "frozen": noise(8).T}
    for rounds in (2, 5):
        final = Federation(mod=unheard(2)).run(start, rounds, wrap=lambda strategy: Checkpointed(strategy, tmp_path))
    np.testing.assert_array_equal(final["w"], Federation(mod=unheard(2)).run(start, 5)["w"])


@pytest.mark.slow
@pytest.mark.parametrize("error", [MemoryError("the GPU is full"), OSError(28, "the GPU is full"), KeyError("the GPU is full")])
@pytest.mark.parametrize(("when", "bits"), [(1, [10, 2, 2]), (2, [27, 4, 2])])
def test_an_error_of_the_app_is_logged_as_such_and_costs_at_most_one_whole_model(error, when, bits, caplog):
    def fit(model, node, round_):
        if (node, round_) == (0, when):
            raise type(error)(*error.args)
        return descend(model, node, round_)

    federation = Federation(fit, nodes=3)
    federation.run()
    (rejection,) = federation.strategy.reports[when - 1].rejected
    assert "the GPU is full" in rejection.detail and UNPACKED not in rejection.detail and "List the" not in caplog.text
    assert sizes(federation) == bits and not any(report.resent for report in federation.strategy.reports)


def test_a_node_without_the_mod_gets_the_exact_model_in_the_same_round_and_one_line(caplog):
    def mod(message, context, call_next):
        training = message.metadata.message_type == "train"
        return configured_mod(message, context, call_next) if training else call_next(message, context)

    federation = Federation(mod=on_node_0(mod), nodes=3)
    final = federation.run(rounds=3, fraction_evaluate=1.0)
    np.testing.assert_array_equal(federation.received["evaluate", 3, 0]["w"], final["w"])
    assert ("evaluate", 1, 0) in federation.received and caplog.text.count("gets the model again") == 1


@pytest.mark.parametrize("unreadable", [False, True])
def test_the_old_api_gets_the_deflated_model_unless_a_client_cannot_read_it(unreadable):
    class Client(old_apps.Client):
        def fit(self, parameters, config):
            assert not config
            got.append((self.partition, (parameters[0] == noise(0)).all()))
            return [parameters[0], parameters[1] + 1], 1, {}

    def unable(message, context, call_next):
        for arrays in message.content.array_records.values():
            assert all(array.stype == "numpy.ndarray" for array in arrays.values())
        return configured_mod(message, context, call_next)

    got, start = [], old_apps.parameters([noise(0), np.zeros(3, np.float32)])
    client = old_apps.client_app([on_node_0(unable) if unreadable else configured_mod], lambda node: Client(node, {}))
    strategy = old_apps.run(client, lambda: configured_strategy(OldFedAvg(initial_parameters=start, accept_failures=False), {}))
    assert sorted(got[:4]) == [(node, True) for node in range(4)] and len(got) == 8
    assert [(len(r.kept), len(r.resent)) for r in strategy.reports] == [(4, unreadable), (4, 0)]
    assert strategy.reports[0].bytes_sent < (4 * 27 / 32 + unreadable) * DENSE
    np.testing.assert_array_equal(strategy.models[-1][0], noise(0))
    np.testing.assert_allclose(strategy.models[-1][1], 2)
