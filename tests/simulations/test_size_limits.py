"""A size past its limit is one line, before anything is allocated."""

import pytest

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.simulations import Scenario
from flwr_robustcomp.simulations.scenario.setup import check_components

NETWORK = {"name": "classification", "partition": "log-normal"}
SYNTHETIC = ("least-squares", "ill-conditioned", "phase-retrieval")


@pytest.mark.parametrize(
    "fields",
    [
        {"nodes": 10**12},
        {"problem": {"name": "digits", "hidden": 10**12}},
        {"problem": {**NETWORK, "hidden": 10**9}},
        {"problem": {**NETWORK, "model": "cnn", "width": 10**5}},
        {"problem": {**NETWORK, "model": "resnet", "blocks": 10**12}},
        {"problem": {"name": "ill-conditioned", "dimension": 10**6}},
        {"problem": {"name": "phase-retrieval", "dimension": 10**6, "training": "hessian"}},
        *({"problem": {"name": name, size: 10**12}} for name in SYNTHETIC for size in ("samples", "dimension")),
        *({"problem": name, "root_samples": 10**12, "strategy": "robust-compressed"} for name in SYNTHETIC),
    ],
    ids=str,
)
def test_a_scenario_past_a_limit(fields):
    with pytest.raises(ConfigurationError, match=r"at most 1[0,]+"):
        check_components(Scenario.parse({"nodes": 4, **fields}))


def test_advise_answers_up_to_its_limit(main):
    command = ("advise", "--byzantine=10", "--compressor=drive")
    assert main(*command, f"--nodes={10**9}").returncode == 0
    assert "1,000,000,000" in main(*command, f"--nodes={10**9 + 1}").stderr
    assert "10,000" in main(*command, f"--nodes={10**6}", "--filters=spectral").stderr
