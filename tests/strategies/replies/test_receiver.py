"""What the receiver of the replies tells the nodes."""

from flwr_robustcomp import Checkpointed
from flwr_robustcomp.wire import offer
from tests.support.federation import Federation


def test_the_nodes_are_told_of_a_resumed_run(tmp_path):
    told = []
    for rounds in (1, 2):
        federation = Federation()
        federation.run(rounds=rounds, wrap=lambda strategy: Checkpointed(strategy, tmp_path))
        ((request, _),) = federation.wire["train", rounds, 0]
        told.append(bool(offer.offered(request, offer.RESUMED)))
    assert told == [False, True]
