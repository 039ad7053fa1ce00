"""Image sets by their name on Hugging Face, read from folders in the Hub's layout."""

import io
import struct
import zlib

import datasets
import numpy as np
import pytest
from flwr_datasets import FederatedDataset
from PIL import Image

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.simulations import Scenario, run_scenario
from flwr_robustcomp.simulations.problems import Classification
from flwr_robustcomp.simulations.problems.hub import load_hub
from flwr_robustcomp.simulations.records.inputs import RunFiles
from flwr_robustcomp.simulations.scenario.setup import make_problem

pytestmark = pytest.mark.slow

WRITERS = ["f01"] * 10 + ["f00"] * 20 + ["f02"] * 15


@pytest.fixture(autouse=True)
def offline(monkeypatch, tmp_path):
    monkeypatch.setattr("datasets.config.HF_HUB_OFFLINE", True)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    monkeypatch.setattr("datasets.config.HF_DATASETS_CACHE", tmp_path / "cache")
    load_hub.cache_clear()


def write(folder, split, labels, images=None, **columns):
    """Write a split whose images are, by default, filled with ten times their label."""
    images = images or [Image.new("L", (6, 4), 10 * max(label, 0)) for label in labels]
    rows = datasets.Dataset.from_dict({"picture": images, "character": labels, **columns})
    rows.cast_column("character", datasets.ClassLabel(num_classes=3)).to_parquet(folder / f"{split}-00000-of-00001.parquet")


@pytest.fixture
def femnist(tmp_path):
    write(tmp_path / "set" / "data", "train", [i % 3 for i in range(45)], writer=WRITERS)
    return str(tmp_path / "set")


def test_each_writer_is_a_node_and_gives_a_fifth_to_the_test(femnist):
    problem = Classification(3, 0, data="owner/femnist", data_dir=femnist, site="writer", hidden=4)
    assert problem.site_names == ["f00", "f01", "f02"]
    assert [problem.num_examples(node) for node in range(3)] == [16, 8, 12]
    with pytest.raises(ConfigurationError, match="nodes must be 3"):
        Classification(4, 0, data="owner/femnist", data_dir=femnist, site="writer")


def test_a_site_keeps_its_own_images_with_their_labels(tmp_path):
    write(tmp_path / "set" / "data", "train", [int(writer[-1]) for writer in WRITERS], writer=WRITERS)
    sites = load_hub(str(tmp_path / "set"), site="writer")
    for number, share in enumerate(sites.shares):
        own = sites.examples.train.take(share)
        assert (own.labels == number).all() and (own.pixels == 10 * number).all()
    assert sites.examples.shape == (1, 4, 6)


def test_a_folder_is_read_without_telemetry_or_a_request(femnist, monkeypatch):
    attempts = []

    def refuse(*arguments, **_):
        attempts.append(arguments)
        raise OSError("refused")

    for function in ("socket.getaddrinfo", "socket.socket.connect", "flwr_datasets.federated_dataset.event"):
        monkeypatch.setattr(function, refuse)
    monkeypatch.setattr("datasets.config.HF_HUB_OFFLINE", False)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
    load_hub("owner/set", femnist)
    load_hub(femnist)
    assert not attempts


def test_the_examples_have_the_order_of_flwr_datasets(tmp_path):
    write(tmp_path / "set" / "data", "train", [i % 3 for i in range(45)])
    write(tmp_path / "set" / "data", "test", [0, 1, 2])
    theirs = FederatedDataset(dataset=str(tmp_path / "set"), partitioners={}).load_split("train")
    assert load_hub(str(tmp_path / "set")).examples.train.labels.tolist() == list(theirs["character"])


def test_a_set_without_training_images_is_refused(tmp_path):
    write(tmp_path / "set" / "data", "test", [0, 1, 2])
    with pytest.raises(ConfigurationError, match=r"problem\.data must be .*'train'"):
        load_hub("owner/set", str(tmp_path / "set"))


def test_a_subset_of_mixed_images_is_resized_and_tested_on_its_labelled_split(tmp_path):
    folder = tmp_path / "set"
    images = [Image.new("RGB", (9, 7), (1, 2, 3)), Image.new("L", (4, 4), 9)]
    write(folder / "small", "train", [0, 1], images)
    write(folder / "small", "test", [-1] * 5)
    write(folder / "small", "validation", [1, 0, 1])
    write(folder / "other", "train", [0, 1, 2])
    configs = "".join(f"- config_name: {name}\n  data_dir: {name}\n" for name in ("other", "small"))
    (folder / "README.md").write_text(f"---\nconfigs:\n{configs}---\n", encoding="utf-8")
    examples = load_hub("owner/set", str(folder), subset="small", image_size=5).examples
    assert (examples.shape, len(examples.test)) == ((3, 5, 5), 3)
    assert examples.train.pixels[examples.train.labels.argsort(), :, 0, 0].tolist() == [[1, 2, 3], [9, 9, 9]]
    with pytest.raises(ConfigurationError, match=r"problem\.image_size must be"):
        load_hub("owner/set", str(folder), subset="small")


def saved(values, kind="PNG"):
    Image.fromarray(values).save(file := io.BytesIO(), kind)
    return {"bytes": file.getvalue(), "path": None}


def read(folder, files, **options):
    """Return the scaled pixels of a set that has these image files for training and for testing."""
    features = datasets.Features(picture=datasets.Image(), character=datasets.ClassLabel(num_classes=2))
    rows = datasets.Dataset.from_dict({"picture": files, "character": [i % 2 for i in range(len(files))]}, features)
    for split in ("train", "test"):
        rows.to_parquet(folder / "data" / f"{split}-00000-of-00001.parquet")
    images = load_hub("owner/set", str(folder), **options).examples
    return images.scaled(images.test.pixels).numpy()


@pytest.mark.parametrize("size", [None, 4])
def test_deeper_pixels_read_like_bytes(tmp_path, size):
    pictures = np.random.default_rng(0).integers(60, 200, (4, 6, 6)).astype(np.uint8)
    pictures[0] = 255
    kinds = {
        "16 bits": [saved(one.astype(np.uint16) * 257) for one in pictures],
        "12 bits": [saved(one.astype(np.uint16) * 16) for one in pictures],
        "big-endian": [saved((one.astype(np.uint16) * 257).astype(">u2"), "TIFF") for one in pictures],
        "32 bits": [saved(one.astype(np.int32) * 70_000, "TIFF") for one in pictures],
        "floats": [saved(one.astype(np.float32) / 255, "TIFF") for one in pictures],
        "mixed": [saved(one if i % 2 else one.astype(np.uint16) * 257) for i, one in enumerate(pictures)],
    }
    expected = read(tmp_path / "bytes", list(map(saved, pictures)), image_size=size)
    for kind, files in kinds.items():
        assert np.allclose(read(tmp_path / kind, files, image_size=size), expected, rtol=0, atol=0.01), kind


def deep_png(values):
    """Return a PNG file with two to four channels of 16 bits, which Pillow cannot write."""
    height, width, channels = values.shape
    header = struct.pack(">IIBBBBB", width, height, 16, {2: 4, 3: 2, 4: 6}[channels], 0, 0, 0)
    rows = b"".join(b"\0" + row.astype(">u2").tobytes() for row in values)
    chunks = (b"IHDR" + header, b"IDAT" + zlib.compress(rows), b"IEND")
    body = b"".join(struct.pack(">I", len(chunk) - 4) + chunk + struct.pack(">I", zlib.crc32(chunk)) for chunk in chunks)
    return {"bytes": b"\x89PNG\r\n\x1a\n" + body, "path": None}


@pytest.mark.parametrize(("colours", "alpha"), [(3, 0), (3, 1), (1, 1)])
def test_colours_of_16_bits_read_like_bytes_or_are_refused(tmp_path, colours, alpha):
    pictures = np.random.default_rng(0).integers(0, 256, (4, 6, 6, colours))
    pictures[0] //= 16  # one dark picture is no reason

    def files(factor):
        return [deep_png(np.dstack([one * factor, np.full((6, 6, alpha), 2**16 - 1)])) for one in pictures]

    expected = read(tmp_path / "8", [saved(one.squeeze().astype(np.uint8)) for one in pictures])
    assert (read(tmp_path / "16", files(257)) == expected).all()
    with pytest.raises(ConfigurationError, match="must use their whole range"):
        read(tmp_path / "12", files(16))


def test_a_drawing_on_a_transparent_ground_is_seen(tmp_path):
    drawings = np.zeros((2, 2, 2, 4), np.uint8)
    drawings[:, 0, 0, 3] = 255
    pixels = read(tmp_path / "set", list(map(saved, drawings)))
    assert (pixels[:, :, 0, 0] == 0).all() and (pixels[:, :, 1] > 0.4).all()


def test_images_past_the_limit_are_refused_undecoded_unless_they_are_shrunk(tmp_path, monkeypatch):
    monkeypatch.setattr("flwr_robustcomp.simulations.problems.hub._DECODED_BYTES", 10**5)
    files = [saved(np.zeros((500, 500), np.uint8))] * 2
    assert read(tmp_path / "shrunk", files, image_size=8).shape == (2, 1, 8, 8)
    monkeypatch.delattr("PIL.ImageOps.exif_transpose")
    with pytest.raises(ConfigurationError, match="must decode to at most"):
        read(tmp_path / "whole", files)
    monkeypatch.setattr("PIL.Image.MAX_IMAGE_PIXELS", 10**5)
    with pytest.raises(ConfigurationError, match="250000 pixels"):
        read(tmp_path / "one", files, image_size=8)


def test_a_folder_of_image_files_is_read_and_its_change_is_noticed(tmp_path):
    for index in range(10):
        (folder := tmp_path / "set" / "train" / f"class{index % 2}").mkdir(parents=True, exist_ok=True)
        Image.fromarray(np.full((4, 4), 1000 * (1 + index % 2), np.uint16)).save(folder / f"{index}.png")
    images = load_hub(str(tmp_path / "set")).examples
    assert (images.scaled(images.train.pixels)[:, 0, 0, 0] == (images.train.labels + 1) / 2).all()
    scenario = Scenario.parse({"problem": {"name": "classification", "data": str(tmp_path / "set")}})
    before = RunFiles(scenario).present()
    (folder / "9.png").unlink()
    assert RunFiles(scenario).present() != before


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("label", "digit"),
        ("site", "user"),
        ("site", "picture"),
        ("site", "character"),
        ("features", ["writer"]),
        ("image_size", 0),
        ("subset", "absent"),
        ("data_dir", "absent"),
    ],
)
def test_what_the_set_lacks_is_refused_in_one_line(field, value, femnist):
    with pytest.raises(ConfigurationError, match="absent" if field == "subset" else f"problem.{field} must be") as caught:
        Classification(3, 0, data="owner/femnist", **{"data_dir": femnist, field: value})
    assert "\n" not in str(caught.value)


def test_a_scenario_trains_on_a_copy_and_notices_its_change(femnist, tmp_path):
    problem = {"name": "classification", "data": "owner/femnist", "data_dir": femnist, "site": "writer", "hidden": 8}
    problem |= {"training": "local", "crop_padding": 1, "flip": True}
    scenario = Scenario.parse({"nodes": 3, "rounds": 2, "problem": problem, "robustcomp": {}})
    assert run_scenario(scenario)[-1]["kept"] == 3
    before = RunFiles(scenario).present()
    write(tmp_path / "set" / "data", "train", [i % 2 for i in range(45)], writer=WRITERS)
    assert RunFiles(scenario).present() != before
    assert make_problem(scenario).classes == 2
