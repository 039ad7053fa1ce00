"""ResNet-18 (He et al. 2016) in plain PyTorch, with the parameter names of timm and torchvision."""

from functools import partial
from pathlib import Path

from safetensors.torch import load_file
from torch import Tensor, nn

CLASSES = 10
BatchNorm = partial(nn.BatchNorm2d, momentum=0.3)  # at 0.1, the statistics of ImageNet would outlast a short run


class Block(nn.Module):
    """Two convolutions and a shortcut. A block that doubles the channels halves the resolution."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        self.conv1, self.bn1 = nn.Conv2d(inputs, outputs, 3, outputs // inputs, 1, bias=False), BatchNorm(outputs)
        self.conv2, self.bn2 = nn.Conv2d(outputs, outputs, 3, 1, 1, bias=False), BatchNorm(outputs)
        projection = [] if inputs == outputs else [nn.Conv2d(inputs, outputs, 1, 2, bias=False), BatchNorm(outputs)]
        self.downsample = nn.Sequential(*projection)

    def forward(self, x: Tensor) -> Tensor:
        """Add the residual to the shortcut."""
        return (self.bn2(self.conv2(self.bn1(self.conv1(x)).relu())) + self.downsample(x)).relu()


def resnet18() -> nn.Module:
    """Return the network with random weights."""
    model = nn.Sequential()
    model.conv1, model.bn1 = nn.Conv2d(3, 64, 7, 2, 3, bias=False), BatchNorm(64)
    model.pool = nn.Sequential(nn.ReLU(), nn.MaxPool2d(3, 2, 1))
    for stage, width in enumerate((64, 128, 256, 512), start=1):
        model.add_module(f"layer{stage}", nn.Sequential(Block(max(64, width // 2), width), Block(width, width)))
    model.mean = nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Flatten())
    model.fc = nn.Linear(512, CLASSES)
    return model


def pretrained_weights(name: str, *, download: bool = True) -> dict[str, Tensor]:
    """Return the weights of a folder or of a model on Hugging Face."""
    if Path(name).is_dir():
        return load_file(Path(name, "model.safetensors"))
    from huggingface_hub import hf_hub_download  # noqa: PLC0415 - a SuperNode imports the app anew for every message

    return load_file(hf_hub_download(name, "model.safetensors", local_files_only=not download))


def pretrained(name: str) -> nn.Module:
    """Return the network with pretrained weights and a new head."""
    model = resnet18()
    model.load_state_dict(pretrained_weights(name) | model.fc.state_dict(prefix="fc."))
    return model
