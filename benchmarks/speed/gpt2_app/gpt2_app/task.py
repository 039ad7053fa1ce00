"""The model and its text."""

import sys
from pydoc_data.topics import topics
from typing import Any

import torch
from flwr.app import ArrayRecord

sys.modules.setdefault("torchvision", None)  # unused here, and transformers fails on a build that does not fit torch

TEST = 0
"""The share of the text that no node trains on."""


def load_model(name: str, arrays: ArrayRecord | None = None) -> Any:
    """Return GPT-2 with these weights, or with the pretrained ones."""
    from transformers import AutoModelForCausalLM

    model = AutoModelForCausalLM.from_pretrained(name)
    if arrays is not None:
        model.transformer.load_state_dict(arrays.to_torch_state_dict())  # the output layer is tied to the embeddings
    return model


def load_batches(name: str, share: int) -> torch.Tensor:
    """Return two batches of two texts of 64 tokens."""
    from transformers import AutoTokenizer

    text = " ".join(" ".join(topics.values()).split())[10_000 * share :][:2000]
    return torch.tensor(AutoTokenizer.from_pretrained(name)(text).input_ids[:256]).reshape(2, 2, 64)
