"""The device of the GPU tests: the one that the variable ``TEST_DEVICE`` names, such as "cuda:0", or else an imitation."""

import importlib
import os

import torch

_NAME = os.environ.get("TEST_DEVICE")
DEVICE = torch.device(_NAME) if _NAME else importlib.import_module("tests.support.pretend_device").DEVICE
