"""Deterministic cluster simulators that run in virtual time from a single seed."""
