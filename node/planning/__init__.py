"""Connects the planner of `gossip/planner` to a node; imported only with `cluster-join`."""
