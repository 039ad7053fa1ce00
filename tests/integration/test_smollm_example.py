"""The SmolLM2 example, on a tiny random model of the same shape."""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from types import ModuleType

import pytest
import torch
from flwr.app import Context, RecordDict

from benchmarks.apps.folders import apps_of, run_in_process
from flwr_robustcomp import from_arrays, to_arrays
from flwr_robustcomp._internal import heap

pytestmark = pytest.mark.slow

FOLDER, PACKAGE = Path(__file__).parents[2] / "examples/pretrained/smollm", "smollm_app"
NODES, ROUNDS = 3, 5


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> str:
    """Return a folder with a Llama model in bfloat16, whose head is tied to its embedding, and a tokenizer of bytes."""
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

    folder = tmp_path_factory.mktemp("model")
    vocabulary = {symbol: index for index, symbol in enumerate(sorted(pre_tokenizers.ByteLevel.alphabet()))}
    tokenizer = Tokenizer(models.BPE(vocabulary, merges=[]))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel()
    PreTrainedTokenizerFast(tokenizer_object=tokenizer).save_pretrained(folder)
    config = LlamaConfig(
        vocab_size=len(vocabulary),
        hidden_size=128,
        intermediate_size=256,
        num_hidden_layers=2,
        num_attention_heads=4,
        num_key_value_heads=2,
        tie_word_embeddings=True,
    )
    torch.manual_seed(0)
    LlamaForCausalLM(config).bfloat16().save_pretrained(folder)
    return str(folder)


@pytest.fixture
def client(model: str) -> Iterator[ModuleType]:
    with apps_of(FOLDER, PACKAGE):
        yield import_module(f"{PACKAGE}.client_app")


def test_it_learns_below_one_bit_from_weights_that_the_nodes_hold(model, tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(heap, "_HUGE", 1)
    monkeypatch.setenv("FLWR_LOG_LEVEL", "DEBUG")
    text = tmp_path / "text.txt"
    text.write_text(" ".join(f"{number} squared is {number**2}." for number in range(300)), encoding="utf-8")
    config = {"model": model, "data": str(text), "min-nodes": NODES, "num-server-rounds": ROUNDS, "learning-rate": 0.003}
    with caplog.at_level(logging.INFO, "flwr"):
        replies = run_in_process(FOLDER, PACKAGE, nodes=NODES, run_config=config)

    losses = [float(loss) for loss in re.findall(r"\{'loss': ([\d.]+)\}", caplog.text)]
    sent = [int(size) for size in re.findall(r"'robustcomp.bytes-sent': (\d+)", caplog.text)]
    weights = Path(model, "model.safetensors").stat().st_size / 2
    assert len(losses) == 1 + ROUNDS
    assert losses[-1] < losses[0] - 0.3
    assert 8 * sent[0] / NODES / weights < 0.5  # digests instead of the first model
    assert 8 * sent[-1] / NODES / weights < 1
    assert 8 * max(replies[-NODES:]) / weights < 1


def test_a_model_from_a_record_computes_what_the_pretrained_one_does(model, client):
    task, tokens = client.task, torch.arange(32)[None]
    loaded = task.load_model(model, to_arrays(task.pretrained_weights(model))).cpu()
    pretrained = task.LlamaForCausalLM.from_pretrained(model, dtype=torch.bfloat16)
    torch.testing.assert_close(loaded(tokens).logits, pretrained(tokens).logits)


def test_every_weight_trains_in_bfloat16_and_nothing_stays_in_the_model(model, client):
    task = client.task
    before = task.pretrained_weights(model)
    loaded = task.load_model(model, to_arrays(before))
    task.train(loaded, [torch.arange(32)[None]], lr=0.01)
    after = from_arrays(task.unload_model(loaded))
    assert list(after) == list(before)
    assert "lm_head.weight" not in after
    assert {weight.dtype for weight in after.values()} == {torch.bfloat16}
    assert [name for name in before if torch.equal(before[name], after[name])] == []
    assert all(weight.numel() == 0 and weight.grad is None for weight in loaded.parameters())


def test_a_node_holds_the_lock_file_while_it_works(client, tmp_path):
    from filelock import FileLock, Timeout

    path = str(tmp_path / "turn.lock")

    def work(message, context):
        with pytest.raises(Timeout):
            FileLock(path).acquire(blocking=False)
        return "reply"

    context = Context(run_id=1, node_id=1, node_config={"lock-file": path}, state=RecordDict(), run_config={})
    assert client.take_turns(None, context, work) == "reply"
    with FileLock(path).acquire(blocking=False):
        pass
