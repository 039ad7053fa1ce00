"""Spoken digits, classified by the encoder of a pretrained Whisper tiny."""

from __future__ import annotations

import wave
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from benchmarks.pretrained.tasks import (
    Task,
    decaying,
)

_NAME = "openai/whisper-tiny"
_SAMPLING_RATE = 16_000
_POSITIONS = 32
_SAMPLES = 320 * _POSITIONS  # 0.64 seconds
_TEST_TAKES = 5
_TAKES = 15  # of each digit by each speaker


def _read_clip(file: Path) -> Any:
    """Return a recording of 8 kHz at Whisper's sampling rate."""
    with wave.open(str(file)) as recording:
        samples = np.frombuffer(recording.readframes(recording.getnframes()), "<i2") / 2**15
    return 2 * np.fft.irfft(np.fft.rfft(samples), 2 * len(samples))


def _short_encoder() -> nn.Module:
    """Return the encoder with its first positions only, so that clips need no padding to 30 seconds."""
    from transformers import WhisperModel

    encoder = WhisperModel.from_pretrained(_NAME).encoder
    encoder.embed_positions = nn.Embedding.from_pretrained(encoder.embed_positions.weight[:_POSITIONS])
    encoder.config.max_source_positions = _POSITIONS
    return encoder


@torch.no_grad()
def _encode(encoder: nn.Module, files: list[Path]) -> Tensor:
    from transformers import WhisperFeatureExtractor

    extractor = WhisperFeatureExtractor.from_pretrained(_NAME)
    clips = [_read_clip(file) for file in files]
    spectrograms = extractor(clips, sampling_rate=_SAMPLING_RATE, max_length=_SAMPLES, return_tensors="pt").input_features
    return torch.cat([encoder(batch).last_hidden_state for batch in spectrograms.split(50)])


def whisper(data: Path, seed: int) -> Task:
    """Fine-tune the encoder's last layer and a new head on six sites, each with one speaker. The other layers run once."""
    speakers = sorted({file.name.split("_")[1] for file in (data / "speech").glob("*.wav")})
    recordings = [(take, speaker, digit) for take in range(_TAKES) for speaker in speakers for digit in range(10)]
    files = [data / "speech" / f"{digit}_{speaker}_{take}.wav" for take, speaker, digit in recordings]
    takes, owners, digits = map(np.array, zip(*recordings, strict=True))
    labels = torch.tensor(digits)
    encoder = _short_encoder()
    head = nn.Linear(encoder.config.d_model, 10)
    model = nn.ModuleDict({"layer": encoder.layers.pop(-1), "norm": encoder.layer_norm, "head": head})
    encoder.layer_norm = nn.Identity()
    states = _encode(encoder, files)

    def predict(rows: Any) -> tuple[Tensor, Tensor]:
        last_states = model["layer"](states[rows], attention_mask=None, layer_head_mask=None)[0]
        return head(model["norm"](last_states).mean(dim=1)), labels[rows]

    is_test = takes < _TEST_TAKES
    shares = [np.flatnonzero(~is_test & (owners == speaker)) for speaker in speakers]
    return Task(model, predict, shares, np.flatnonzero(is_test), decaying(5e-4, 10), seed, batch=8, scored_rounds=3)
