"""Nodes follow the bits that only the server was given."""

import pytest

from flwr_robustcomp import Settings, wire
from flwr_robustcomp.simulations import InProcessGrid
from tests.releases import stored


@pytest.mark.parametrize(("bits", "table"), [(1, ""), (3, "error_feedback = true"), (4, 'granularity = "array"')])
def test_nodes_reply_at_the_bits_of_the_server(bits, table):
    sent_bits = set()

    def tape(message, context, call_next):
        reply = call_next(message, context)
        sent_bits.update(wire.compressor_of(array).bits for array in reply.content["arrays"].values())
        return reply

    config = stored.run_config(table)
    strategy = Settings.from_run_config(config | {"robustcomp.bits": bits}).make_strategy(fraction_evaluate=0.0)
    with InProcessGrid(stored.client_app(tape), stored.NODES, run_config=config) as grid:
        strategy.start(grid, stored.initial_model(), 2)
    assert sent_bits == {bits}
    assert not any(report.rejected or report.skipped for report in strategy.reports)
