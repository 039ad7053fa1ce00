"""Small trainings that are sensitive to the noise below one bit. A codec may be tuned on them."""

from __future__ import annotations

import re
from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.pretrained.tasks import Task, decaying, equal_shares, transformer

_USERS = 1000
_ITEMS = 2000
_TASTES = 6
_RATINGS = 110_000
_TRAINING_RATINGS = 100_000
_WORDS = 2048


def head(data: Path, seed: int) -> Task:
    """Train a new head of 102 classes on 1,024 frozen features, which are synthetic."""
    labels = torch.randint(102, (14_000,))
    centres = 0.17 * torch.randn(102, 1024)
    features = centres[labels] + torch.randn(len(labels), 1024)
    model = nn.Linear(1024, 102)

    def predict(rows: Any) -> tuple[Tensor, Tensor]:
        return model(features[rows]), labels[rows]

    return Task(model, predict, equal_shares(4000), np.arange(4000, len(labels)), [0.001] * 20, seed, batch=40)


def recommender(data: Path, seed: int) -> Task:
    """Factorise synthetic ratings with SGD. Each of five nodes has its own users, and a few items are popular."""
    users = torch.randint(_USERS, (_RATINGS,))
    popularity = 1 / (torch.arange(_ITEMS) + 30)
    items = torch.multinomial(popularity, _RATINGS, replacement=True)
    affinities = torch.randn(_USERS, _TASTES) @ torch.randn(_TASTES, _ITEMS) / _TASTES**0.5
    ratings = affinities[users, items] + 0.3 * torch.randn(_RATINGS)
    model = nn.ModuleDict({"user": nn.Embedding(_USERS, 128), "item": nn.Embedding(_ITEMS, 128)})
    for table in model.parameters():
        nn.init.normal_(table, std=0.05)

    def predict(rows: Any) -> tuple[Tensor, Tensor]:
        products = model["user"](users[rows]) * model["item"](items[rows])
        return products.sum(dim=1), ratings[rows]

    owners = users[:_TRAINING_RATINGS].numpy() % 5
    shares = [np.flatnonzero(owners == node) for node in range(5)]
    held_out = np.arange(_TRAINING_RATINGS, _RATINGS)
    rates = [30.0] * 20  # 0.03 for each rating of a batch
    return Task(model, predict, shares, held_out, rates, seed, optimiser=torch.optim.SGD, batch=1000, loss=functional.mse_loss)


def trained_recommender(data: Path, seed: int) -> Task:
    """Fine-tune `recommender` with Adam, after it has learnt half of the ratings in one place."""
    task = replace(recommender(data, seed), optimiser=torch.optim.Adam, rates=[0.01] * 20)
    batches = torch.randint(_TRAINING_RATINGS // 2, (400, task.batch))
    task.fit(1, task.arrays(), batches)
    return task


def lstm(data: Path, seed: int) -> Task:
    """Predict Shakespeare's next word, of 2,048. Rarer words are left out, or their placeholder would be the best guess."""
    text = (data / "shakespeare" / "plays.txt").read_text(encoding="utf-8")
    words = re.findall(r"[a-z]+|[.,:]", text.lower())
    numbers = {word: number for number, (word, _) in enumerate(Counter(words).most_common(_WORDS))}
    windows = torch.tensor([numbers[word] for word in words if word in numbers]).unfold(0, 9, 8)
    order = np.random.default_rng(seed).permutation(len(windows))
    model = nn.ModuleDict(
        {"words": nn.Embedding(_WORDS, 64), "lstm": nn.LSTM(64, 128, batch_first=True), "head": nn.Linear(128, _WORDS)}
    )

    def predict(rows: Any) -> tuple[Tensor, Tensor]:
        states, _ = model["lstm"](model["words"](windows[rows, :-1]))
        return model["head"](states).flatten(0, 1), windows[rows, 1:].flatten()

    return Task(model, predict, np.array_split(order[1500:], 5), order[:1500], [0.005] * 12, seed)


def small_transformer(data: Path, seed: int) -> Task:
    """As `transformer`, but of width 128 and with a decaying rate."""
    return replace(transformer(data, seed, width=128, hidden=256), rates=decaying(0.003, 16), batch=4)


TUNING_TASKS = {
    "head": head,
    "recommender": recommender,
    "trained-recommender": trained_recommender,
    "lstm": lstm,
    "small-transformer": small_transformer,
}
