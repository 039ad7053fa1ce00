"""What a downlink may be, and what is said where it may not."""

from __future__ import annotations

from typing import Any

import pytest

from flwr_robustcomp.component import Component, build
from flwr_robustcomp.compressors import Drive
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.wire.downlink import DOWNLINKS, Downlink


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ({"bits": 5}, "downlink.bits must be 1, 2, 3 or 4"),
        ({"bits": Drive()}, "downlink.bits must be 1, 2, 3 or 4"),
        ({"exact": 1}, "downlink.exact must be True or False"),
        ({"keep": 0}, "downlink.keep must be an integer from 1, or None, got 0"),
        ({"keep": True}, "downlink.keep must be an integer from 1, or None, got True"),
        ({"lag": 0.0}, "downlink.lag must be positive and finite, got 0.0"),
        ({"lag": float("nan")}, "downlink.lag must be positive and finite, got nan"),
        ({"resends": -1}, "downlink.resends must be an integer from 0, got -1"),
    ],
)
def test_what_cannot_work_is_one_line(given: dict[str, Any], said: str) -> None:
    with pytest.raises(ConfigurationError) as error:
        Downlink(**given)
    assert str(error.value).startswith(said)
    assert "\n" not in str(error.value)


@pytest.mark.parametrize(
    ("table", "wanted"),
    [
        ({"name": "auto"}, Downlink()),
        ({"name": "auto", "bits": 3, "exact": True}, Downlink(3, exact=True)),
        ({"name": "replica"}, Downlink()),
        ({"name": "replica", "bits": 1, "keep": 3, "lag": 0.5}, Downlink(1, lag=0.5, keep=3)),
        ({"name": "dense"}, None),
    ],
)
def test_tables_name_it(table: dict[str, Any], wanted: Downlink | None) -> None:
    assert build("downlink", DOWNLINKS, Component(**table)) == wanted


@pytest.mark.parametrize(
    ("table", "said"),
    [
        ({"name": "replica", "bits": 8}, "1, 2, 3 or 4"),
        ({"name": "replica", "model_bits": 4}, "model_bits"),
        ({"name": "quantised"}, "auto"),
    ],
)
def test_tables_are_checked(table: dict[str, Any], said: str) -> None:
    with pytest.raises(ConfigurationError, match=said):
        build("downlink", DOWNLINKS, Component(**table))
