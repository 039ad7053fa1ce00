"""The apps of examples/pretrained: accuracy beside FedAvg, and time on slow links."""
