"""Public data sets whose sites are real, read from their original files. benchmarks/accuracy.md has the sources and credit."""

from __future__ import annotations

import csv
import wave
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import torch
from sklearn.datasets import load_digits, load_svmlight_file
from torch import Tensor
from torch.nn import functional

from benchmarks.accuracy.site_federation import Site
from flwr_robustcomp.simulations.problems.sources import load_images

_SIDE = 16
_IMAGES = 1000
_GAS_BATCHES = (1, 2, 3, 4, 5, 6, 8, 9)
_POLLUTANTS = ("PM2.5", "PM10", "SO2", "NO2", "CO", "O3")
_WEATHER = ("TEMP", "PRES", "DEWP", "WSPM")
_HOURS = 6
_WINDOWS = 600
_PM25_LEVELS = (35, 75, 150)  # in micrograms a cubic metre


def digits(data: Path) -> list[Site]:
    """Return 1,000 images of 16 x 16 pixels from each of MNIST, USPS, Semeion, Multiple Features and optdigits."""
    mnist = load_images("folder", str(data / "mnist")).test
    usps = np.loadtxt(data / "digits" / "zip.test", max_rows=2000)
    semeion = np.loadtxt(data / "digits" / "semeion.data")
    features = np.loadtxt(data / "digits" / "mfeat-pix")
    optical = load_digits()
    collections = [
        (mnist.pixels.reshape(-1, 28, 28) / 255, mnist.labels),
        ((usps[:, 1:].reshape(-1, 16, 16) + 1) / 2, usps[:, 0]),
        (semeion[:, :256].reshape(-1, 16, 16), semeion[:, 256:266].argmax(axis=1)),
        (features.reshape(-1, 16, 15) / 6, np.arange(len(features)) // 200),
        (optical.images / 16, optical.target),
    ]
    sites = []
    for images, labels in collections:
        rows = _order(len(labels))[:_IMAGES]
        chosen = torch.as_tensor(images)[rows, None].float()
        resized = functional.interpolate(chosen, (_SIDE, _SIDE), mode="bilinear", antialias=True)
        sites.append(_split(resized.flatten(1), torch.as_tensor(labels)[rows], held_out=0.5))
    return sites


def gas(data: Path) -> list[Site]:
    """Return eight periods of a drifting sensor array, which tells six gases apart."""
    sites = []
    for batch in _GAS_BATCHES:
        readings, gases = load_svmlight_file(data / "gas" / f"batch{batch}.dat")
        sites.append(_split(torch.tensor(readings.toarray()).asinh(), torch.tensor(gases) - 1))
    return _standardised(sites)


def speech(data: Path) -> list[Site]:
    """Return six speakers' spoken digits, as spectrograms of 20 bands and 16 frames."""
    files = sorted((data / "speech").glob("*.wav"))
    sites = []
    for speaker in sorted({file.name.split("_")[1] for file in files}):
        spoken = [file for file in files if f"_{speaker}_" in file.name]
        labels = torch.tensor([int(file.name[0]) for file in spoken])
        sites.append(_split(torch.stack([_spectrogram(file) for file in spoken]), labels))
    return _standardised(sites)


def air(data: Path) -> list[Site]:
    """Return twelve stations, which forecast one of four levels of PM2.5 from six hours. The fourth year is held out."""
    sites = []
    for file in sorted((data / "air").glob("PRSA_Data_*.csv")):
        rows = csv.DictReader(file.read_text(encoding="utf-8").replace("NA", "nan").splitlines())
        hours = torch.tensor([[float(row[name]) for name in (*_POLLUTANTS, *_WEATHER)] for row in rows])
        first_years, last_year = hours.tensor_split([3 * len(hours) // 4])
        sites.append(Site(*_forecasts(first_years), *_forecasts(last_year)))
    return _standardised(sites)


def _forecasts(hours: Tensor) -> tuple[Tensor, Tensor]:
    """Return some windows without gaps, and the level six hours after each."""
    windows = hours.unfold(0, 2 * _HOURS, 1)  # (windows, columns, hours)
    complete = windows[windows.isfinite().all(dim=(1, 2))]
    chosen = complete[_order(len(complete))[:_WINDOWS]]
    pollutants, weather = chosen[..., :_HOURS].tensor_split([len(_POLLUTANTS)], dim=1)
    levels = torch.bucketize(chosen[:, 0, -1].contiguous(), torch.tensor(_PM25_LEVELS))
    return torch.cat([pollutants.log1p(), weather], dim=1).flatten(1), levels


def _spectrogram(file: Path) -> Tensor:
    with wave.open(str(file)) as sound:
        samples = torch.tensor(np.frombuffer(sound.readframes(sound.getnframes()), "<i2")).float()
    power = torch.stft(samples, 256, window=torch.hann_window(256), return_complex=True).abs().square()
    return functional.adaptive_avg_pool2d(power[None], (20, 16)).log1p().flatten()


def _order(count: int) -> Tensor:
    """Return a permutation that is the same for every seed."""
    return torch.randperm(count, generator=torch.Generator().manual_seed(0))


def _split(inputs: Tensor, labels: Tensor, held_out: float = 0.4) -> Site:
    test, train = _order(len(labels)).tensor_split([round(held_out * len(labels))])
    return Site(inputs[train].float(), labels[train].long(), inputs[test].float(), labels[test].long())


def _standardised(sites: Sequence[Site]) -> list[Site]:
    deviation, mean = torch.std_mean(torch.cat([site.inputs for site in sites]), dim=0)
    return [
        site._replace(inputs=(site.inputs - mean) / deviation, test_inputs=(site.test_inputs - mean) / deviation)
        for site in sites
    ]
