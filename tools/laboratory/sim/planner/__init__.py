"""Runs the real planners of a cluster on a coarse model of the bus and of the data."""
