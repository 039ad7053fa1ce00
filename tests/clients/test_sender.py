"""No mod serves a request of another node."""

import numpy as np
import pytest

from flwr_robustcomp import CompressionMod, Drive, configured_mod
from flwr_robustcomp.clients import PAGE, ClientMomentum, LocalPrivacy, old_client
from flwr_robustcomp.clients.attacks import ATTACK_MODS
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.wire.flower import SERVER_NODE_ID, assume_identity
from tests.support.apps import app, gaussian_model, node, request

MODS = {
    "configured": lambda: configured_mod,
    "old client": lambda: old_client,
    "compression": lambda: CompressionMod(Drive()),
    "momentum": lambda: ClientMomentum(0.9),
    "page": lambda: PAGE(0.5),
    "privacy": lambda: LocalPrivacy(epsilon=8.0, replies=1, clipping_norm=1.0),
    **ATTACK_MODS,
}


@pytest.mark.parametrize("name", MODS)
def test_a_request_of_another_node_reaches_neither_the_app_nor_the_state(name, tmp_path):
    np.save(tmp_path / "rare.npy", np.zeros((1, 1, 8, 8), np.float32))
    mod = MODS[name](str(tmp_path / "rare.npy")) if name == "edge-case-backdoor" else MODS[name]()
    assume_identity(1, 8)
    for kind in ("train", "train.custom", "evaluate", "query", "get_parameters"):
        context = node()
        with pytest.raises(ConfigurationError, match="from node 8"):
            mod(request(gaussian_model(), kind=kind), context, lambda *_: pytest.fail("the app is called"))
        assert not context.state


@pytest.mark.parametrize("sender", [SERVER_NODE_ID, node().node_id])
def test_the_server_and_the_nodes_own_mods_are_served(sender):
    assume_identity(1, sender)
    assert app(lambda model: model, [configured_mod])(request(gaussian_model()), node()).has_content()
