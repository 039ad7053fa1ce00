"""A plain Flower app that fine-tunes all weights of a pretrained language model in bfloat16."""
