"""A federation trains with nodes on other platforms, which hold the same replica and send the same bytes as nodes here.

`make test-mixed` names Wine's and ARM's Python in NODE_PYTHONS. By default, one node runs this Python without the C kernels.
"""

import contextlib
import os
import pickle
import subprocess
import sys

import numpy as np
import pytest

from flwr_robustcomp.wire.downlink.records import HELD, array_bytes
from tests.platforms.node import OPTIMUM, app, digest, draw_model, send
from tests.support.federation import Federation, record

ROUNDS = 6


@pytest.fixture(scope="module")
def processes():
    pythons = [sys.executable]
    environment = os.environ | {"ROBUSTCOMP_KERNELS": "numpy"}
    if "NODE_PYTHONS" in os.environ:
        pythons = os.environ["NODE_PYTHONS"].split(os.pathsep)
        environment = None
    with contextlib.ExitStack() as stack:
        started = []
        for python in pythons:
            command = [python, "-m", "tests.platforms.node"]
            process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment)
            started.append(stack.enter_context(process))
            print(pickle.load(process.stdout))
        yield started


@pytest.mark.slow
@pytest.mark.parametrize(("bits", "dtype"), [(2, "float32"), (0.25, "float32"), (0.5, "float16"), (0.25, "float64")])
def test_nodes_of_all_platforms_agree(processes, bits, dtype):
    contexts = {}
    foreign = []
    native = []

    def relay(message, context, _):
        node = context.node_config["partition-id"]
        if node >= len(processes):
            return app(message, context)
        send(processes[node].stdin, (message, contexts.get(node, context)))
        reply, contexts[node] = pickle.load(processes[node].stdout)
        twin = app(message, context)
        foreign.append((contexts[node].node_config["model"], digest(reply.content), reply.content.get(HELD)))
        native.append((context.node_config["model"], digest(twin.content), twin.content.get(HELD)))
        return reply

    start = {name: weights.astype(dtype) for name, weights in draw_model(0).items()}
    federation = Federation(mod=relay, compressor={"bits": bits}, strategy={"seed": 1})
    final = federation.run(start, ROUNDS)

    assert len(foreign) == ROUNDS * len(processes)
    assert foreign == native
    assert not federation.faults
    assert np.linalg.norm(final["dense"] - OPTIMUM["dense"]) < 0.9 * np.linalg.norm(start["dense"] - OPTIMUM["dense"])
    ((request, reply),) = federation.wire["train", ROUNDS, 0]
    for content in (request, reply):
        assert array_bytes(content) < array_bytes(record(start)) / 8
        assert any(array.stype == "robustcomp/arraywise/3" for array in content["arrays"].values()) == (bits < 1)
