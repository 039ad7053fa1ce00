"""The contract of attacks, held by every member of the registry."""

from __future__ import annotations

import pytest

from flwr_robustcomp.simulations.attacks import ATTACKS
from flwr_robustcomp.testing import check_attack
from tests.support.effort import effort


@pytest.mark.slow
@pytest.mark.parametrize("name", ATTACKS)
def test_every_attack_keeps_every_promise(name: str) -> None:
    check_attack(ATTACKS[name](), examples=effort(4, 30))
