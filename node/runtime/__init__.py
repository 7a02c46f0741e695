"""Connects a node to sockets, clocks, files and processes."""
