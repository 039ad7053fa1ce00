"""Support for Flower's own strategies: names, requirements, state and dense replies."""
