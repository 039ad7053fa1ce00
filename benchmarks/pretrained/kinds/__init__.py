"""Honest apps of unusual kinds, which test whether the defence and the codec harm a run without attackers."""

from benchmarks.pretrained.kinds.codebook import codebook
from benchmarks.pretrained.kinds.detection import detection
from benchmarks.pretrained.kinds.distillation import distillation
from benchmarks.pretrained.kinds.dqn import dqn
from benchmarks.pretrained.kinds.experts import experts, switch
from benchmarks.pretrained.kinds.fine_tuning import fine_tuning
from benchmarks.pretrained.kinds.fourier import fourier
from benchmarks.pretrained.kinds.gans import gan, sampled_gan
from benchmarks.pretrained.kinds.layers_in_turn import layers_in_turn
from benchmarks.pretrained.kinds.prompt_tuning import prompt_tuning
from benchmarks.pretrained.kinds.site_heads import site_heads
from benchmarks.pretrained.kinds.weight_norm import weight_norm
from benchmarks.pretrained.kinds.whisper import whisper

TUNING_KINDS = {
    "experts": experts,
    "site-heads": site_heads,
    "switch": switch,
    "gan": gan,
    "codebook": codebook,
    "fine-tuning": fine_tuning,
    "layers-in-turn": layers_in_turn,
    "dqn": dqn,
    "fourier": fourier,
}
"""The kinds on which the plugin's rules may be tuned."""

BLIND_KINDS = {
    "detection": detection,
    "whisper": whisper,
    "prompt-tuning": prompt_tuning,
    "distillation": distillation,
    "weight-norm": weight_norm,
    "sampled-gan": sampled_gan,
}
"""The kinds that are set aside. Their settings were chosen under FedAvg alone."""
