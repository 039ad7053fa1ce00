"""Prompt tuning of a frozen, pretrained DistilGPT2. Only the soft prompt travels."""

from __future__ import annotations

import csv
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.pretrained.tasks import (
    Task,
    decaying,
)

_NAME = "distilbert/distilgpt2"
_PROMPT_TOKENS = 24
_QUERY_TOKENS = 8
_TEST_QUERIES = 120
_SITES = 5


def _queries(data: Path) -> tuple[Tensor, Any]:
    """Return the first tokens of Banking77's longer queries, and the numbers of their intents."""
    from transformers import AutoTokenizer

    with (data / "banking77" / "train.csv").open(encoding="utf-8", newline="") as file:
        records = list(csv.DictReader(file))
    tokens = AutoTokenizer.from_pretrained(_NAME)([record["text"] for record in records]).input_ids
    _, intents = np.unique([record["category"] for record in records], return_inverse=True)
    long_rows = [row for row, query in enumerate(tokens) if len(query) >= _QUERY_TOKENS]
    return torch.tensor([tokens[row][:_QUERY_TOKENS] for row in long_rows]), intents[long_rows]


def prompt_tuning(data: Path, seed: int) -> Task:
    """Learn a prompt that continues a bank's queries, on five sites with different intents. The score is the loss."""
    from transformers import AutoModelForCausalLM

    queries, intents = _queries(data)
    language_model = AutoModelForCausalLM.from_pretrained(_NAME).requires_grad_(False)
    common_tokens = torch.randint(256, 5000, (_PROMPT_TOKENS,))
    prompt = nn.Embedding.from_pretrained(language_model.get_input_embeddings()(common_tokens), freeze=False)

    def predict(rows: Any) -> tuple[Tensor, Tensor]:
        # Attention is causal, so the whole batch shares the prompt's keys and values.
        cache = language_model.transformer(inputs_embeds=prompt.weight[None], use_cache=True).past_key_values
        cache.batch_repeat_interleave(len(rows))
        logits = language_model(queries[rows, :-1], past_key_values=cache).logits
        return logits.flatten(0, 1), queries[rows, 1:].flatten()

    order = np.random.default_rng(seed).permutation(len(queries))
    held_out, training = np.split(order, [_TEST_QUERIES])
    shares = [training[intents[training] % _SITES == site] for site in range(_SITES)]

    def score() -> dict[str, float]:
        return {"loss": functional.cross_entropy(*predict(held_out)).item()}

    return Task(prompt, predict, shares, held_out, decaying(0.03, 10), seed, batch=4, score=score)
