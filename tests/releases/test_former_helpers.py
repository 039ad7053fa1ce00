"""Helpers of version 0.1.0 that stood in modules, outside the packages' exports."""

import pkgutil

import pytest
import torch
from flwr.app import RecordDict

from flwr_robustcomp import Drive, NormThreshold, RobustCompressed, to_arrays
from flwr_robustcomp._compat.deprecation import REMOVED_NAMES
from flwr_robustcomp.simulations import Scenario

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


def former(path):
    return pkgutil.resolve_name(f"flwr_robustcomp.{path}")


@pytest.mark.parametrize("module", REMOVED_NAMES)
def test_removed_names_resolve_with_a_warning(module):
    for name in REMOVED_NAMES[module]:
        with pytest.warns(DeprecationWarning) as warned:
            former(f"{module}:{name}")
        assert name in str(warned[-1].message)


def test_node_state_round_trips():
    feedback, momentum, vector = former("clients.error_feedback:"), former("clients.client_momentum:"), torch.arange(3.0)
    state = RecordDict({momentum.MOMENTUM_RECORD: momentum.momentum_record(-vector)})
    feedback.store_residual(state, vector)
    assert feedback.load_residual(state, 3, torch.float32).equal(vector)
    assert momentum.load_momentum(state, vector).equal(-vector)


def test_server_helpers_give_their_former_results():
    norm_filter = former("strategies.norm_filter:")
    assert norm_filter.keep_smallest([3.0, 1.0, 3.0], norm_filter.trim_count(0.2, 3)) == norm_filter.Selection(
        (0, 1), (2,), 3.0
    )
    assert former("simulations.setup:make_compressor")(Scenario(compressor="drive")) == Drive()
    assert "robustcomp.ledger" in former("checkpoints.strategy_state:state_of")(RobustCompressed(compressor=Drive()))
    with pytest.raises(ValueError, match="granularity"):
        former("layout:check_granularity")("layer", Drive())


def test_the_memory_mixin_still_serves_another_strategy():
    mixin, memory = former("strategies.remembering:Remembering"), former("strategies.nodes.memory:Memory")(0.5)
    kind = type("WithMemory", (mixin, NormThreshold), {"seed": 3, "memory": memory})
    stopped, resumed = kind(compressor=Drive(), trim=1), kind(compressor=Drive(), trim=1)
    stopped.memory = memory.after({7: torch.ones(4).double().numpy()})
    resumed.check_state(stopped.state(), to_arrays({"w": torch.zeros(4)}))
    resumed.restore(stopped.state())
    assert resumed.memory.gram([7]).tolist() == [[4.0]]
    assert issubclass(RobustCompressed, mixin)
