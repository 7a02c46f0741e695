"""A node's cluster state, its form on disk, and the inputs and outputs of one step."""
