"""The mods that run before attack and compression."""

from __future__ import annotations

from flwr.clientapp.typing import Mod

from flwr_robustcomp.clients import PAGE, ClientMomentum
from flwr_robustcomp.clients.update import Reply
from flwr_robustcomp.errors import require
from flwr_robustcomp.simulations.scenario import Scenario
from flwr_robustcomp.simulations.scenario.privacy import privacy_mods

__all__ = ["inner_mods"]


def inner_mods(scenario: Scenario, reply: Reply) -> list[Mod]:
    """Return these mods, outermost first; `ConfigurationError` where they do not fit together.

    Parameters
    ----------
    scenario : Scenario
        With ``client_momentum``, ``double_momentum``, ``page_probability`` and ``privacy``.
    reply : {"weights", "update"}
        What its nodes reply with.
    """
    beta, double, page = scenario.client_momentum, scenario.double_momentum, scenario.page_probability
    require(bool(beta) or not double, "double_momentum", double, "false without client_momentum, which it doubles")
    private = privacy_mods(scenario, reply)  # innermost: all others compute from what is private
    require(not (page and private), "page_probability", page, "0 with privacy: a node would tell of its data twice a round")
    mods: list[Mod] = []
    if beta:
        mods.append(ClientMomentum(beta, double=double, reply=reply))
    if page:
        mods.append(PAGE(page, reply=reply))
    return mods + private
