"""A plain Flower app that fine-tunes a pretrained ResNet-18 on small images."""
