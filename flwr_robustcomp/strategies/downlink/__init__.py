"""The server's side of downlink compression: the model copy shared with nodes, its recent diffs, and each node's encoding."""
