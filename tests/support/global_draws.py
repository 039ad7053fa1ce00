"""A user's code that seeds the global generators, draws from them, or changes the model."""

import random

import numpy as np
import torch
from flwr.app import ArrayRecord

from flwr_robustcomp import randomness


def seed(number=42):
    randomness.seed_globals(number, "test")


def draw():
    return [random.random(), np.random.random(), torch.rand((), dtype=torch.float64).item()]  # noqa: NPY002


def shrunk(arrays):
    return ArrayRecord([0.9 * array for array in arrays.to_numpy_ndarrays()])
