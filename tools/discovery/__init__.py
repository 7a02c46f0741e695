"""Finds the clusters that are running on this machine, with their files and control ports."""
