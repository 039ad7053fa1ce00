"""The defence keeps NumPy's BLAS to one thread, and only while it runs."""

from dataclasses import dataclass

import numpy as np
import pytest
from threadpoolctl import ThreadpoolController

from flwr_robustcomp import Aggregator
from flwr_robustcomp.stages import Stage


def test_a_stage_has_one_thread_and_the_app_gets_its_threads_back():
    blas = ThreadpoolController().select(prefix="libscipy_openblas")
    blas.lib_controllers[:] = [library for library in blas.lib_controllers if "numpy" in library.filepath]
    if not blas.info():
        pytest.skip("this NumPy brings no BLAS of its own")
    seen = []

    @dataclass(frozen=True)
    class Counting(Stage):
        name = "counting-threads"

        def __call__(self, survivors, state):
            seen.append(blas.info()[0]["num_threads"])
            return survivors, state

    with blas.limit(limits=2):
        Aggregator(trim=1, filters=[Counting()])(np.random.default_rng(0).normal(size=(5, 100)))
        assert (seen, blas.info()[0]["num_threads"]) == ([1], 2)
