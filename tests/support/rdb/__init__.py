"""Builders, samples and mutations of RDB snapshots and DUMP payloads."""
