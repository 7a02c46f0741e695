"""The planner, and its connection to a node. Only imported if `cluster-join` is set."""
