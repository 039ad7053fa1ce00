"""A plain Flower app that fine-tunes a pretrained language model to classify short texts."""
