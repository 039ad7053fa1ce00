"""A regression that moves a large array in few directions, and the bits that a run of it takes."""

import numpy as np

from tests.support.federation import noise

SHAPE = (128, 1024)

BASIS = np.linalg.qr(noise(7, shape=(1024, 1024)))[0]
OPTIMUM = noise(1, shape=SHAPE)
START = {"w": noise(0, shape=SHAPE)}
QUARTER = {"bits": 0.25}


def regression(rank=4, rate=0.3):
    """Return a training that sees so many directions of the inputs, and goes the share ``rate`` of the way in them."""

    def fit(model, node, round_):
        inputs = BASIS[:, :rank]
        residuals = (model["w"] - OPTIMUM) @ inputs + 0.05 * noise(node, round_, shape=(128, rank))
        return model | {"w": (model["w"] - rate * residuals @ inputs.T).astype(model["w"].dtype)}

    return fit


def error(model, rank=4):
    return np.linalg.norm((model["w"] - OPTIMUM) @ BASIS[:, :rank]) / np.linalg.norm((START["w"] - OPTIMUM) @ BASIS[:, :rank])


def bits(federation, round_):
    """Return the bits per weight of a round, up and down."""
    report = federation.strategy.reports[round_ - 1]
    return 32 * report.bytes_received / report.bytes_dense, 32 * report.bytes_sent / report.bytes_dense


def have_equal_replicas(federation, round_):
    return len({model["w"].tobytes() for (_, number, _), model in federation.received.items() if number == round_}) == 1


def non_iid(model, node, round_):
    inputs = BASIS[:, :7]
    rates = 0.03 * noise(3, node, shape=7) ** 2
    return {"w": model["w"] - ((model["w"] - OPTIMUM) @ inputs * rates) @ inputs.T}
