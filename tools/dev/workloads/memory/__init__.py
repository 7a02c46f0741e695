"""Workloads that fill a server, and measurements of its memory usage."""
