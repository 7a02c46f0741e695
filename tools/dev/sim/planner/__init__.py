"""A simulator that runs the real planners on a simplified model of the bus and the data."""
