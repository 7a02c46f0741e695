"""Workloads for the tests and the benchmarks."""
