"""The model, the data, the training loop and the test."""

import csv
from collections.abc import Iterable, Sequence
from functools import cache
from pathlib import Path
from pydoc_data.topics import topics

import torch
from torch import Tensor, nn
from torch.nn import functional
from transformers import AutoModel, AutoTokenizer

TEMPERATURE = 0.05

Example = tuple[str, str]
"""A text and its category."""


@cache
def load_data(folder: str, *, train: bool) -> list[Example]:
    """Return the rows of a CSV file; without a folder, paragraphs of Python's reference manual and their topics."""
    if folder:
        with Path(folder, "train.csv" if train else "test.csv").open(encoding="utf-8-sig", newline="") as file:
            return [(row["text"], row["category"]) for row in csv.DictReader(file)]
    pages = sorted(topics.items(), key=lambda page: -len(page[1]))  # a repeated paragraph goes to its narrowest topic
    paragraphs = {text: topic for topic, page in pages for text in page.split("\n\n") if len(text) >= 100}
    return [example for row, example in enumerate(paragraphs.items()) if (row % 5 != 0) == train]


class Classifier(nn.Module):
    """A pretrained sentence encoder with a linear head."""

    def __init__(self, name: str, folder: str, max_tokens: int) -> None:
        super().__init__()
        self.categories = sorted({category for train in (True, False) for _, category in load_data(folder, train=train)})
        self.tokenizer = AutoTokenizer.from_pretrained(name, model_max_length=max_tokens)
        self.encoder = AutoModel.from_pretrained(name)
        self.head = nn.Linear(self.encoder.config.hidden_size, len(self.categories), bias=False)

    @torch.no_grad()
    def initialise_head(self) -> None:
        """Start each category at the embedding of its name, which makes a zero-shot classifier."""
        self.head.weight.copy_(self.embed([category.replace("_", " ") for category in self.categories]))

    def embed(self, texts: Sequence[str]) -> Tensor:
        """Return the mean of each text's token embeddings, at unit length."""
        tokens = self.tokenizer(list(texts), padding=True, truncation=True, return_tensors="pt")
        states = self.encoder(**tokens).last_hidden_state
        return functional.normalize((states * tokens["attention_mask"][..., None]).sum(dim=1))

    def forward(self, examples: Sequence[Example]) -> tuple[Tensor, Tensor]:
        """Return the logits and the true labels."""
        texts, categories = zip(*examples, strict=True)
        return self.head(self.embed(texts)) / TEMPERATURE, torch.tensor([self.categories.index(name) for name in categories])


def train(model: Classifier, batches: Iterable[Sequence[Example]], lr: float) -> float:
    """Train in place, one step for each batch; return the mean loss."""
    optimizer = torch.optim.SGD(model.parameters(), lr=lr)
    model.train()
    losses = []
    for batch in batches:
        loss = functional.cross_entropy(*model(batch))
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.item())
    return sum(losses) / len(losses)


@torch.no_grad()
def test(model: Classifier, examples: Sequence[Example]) -> tuple[float, float]:
    """Return the mean loss and the accuracy."""
    model.eval()
    examples = sorted(examples, key=lambda example: len(example[0]))  # less padding
    outputs = [model(examples[start : start + 64]) for start in range(0, len(examples), 64)]
    logits, labels = map(torch.cat, zip(*outputs, strict=True))
    return functional.cross_entropy(logits, labels).item(), (logits.argmax(dim=1) == labels).float().mean().item()
