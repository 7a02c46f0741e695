"""Runs real Clustrio nodes on a simulated operating system; see README.md."""
