"""The Byzantine defence of `RobustCompressed` and `Aggregator`: the stages of every round, and what runs them."""
