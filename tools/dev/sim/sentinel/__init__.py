"""Deterministic simulation of sentinels and servers under crashes, partitions and packet loss."""
