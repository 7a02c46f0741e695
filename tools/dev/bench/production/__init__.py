"""The production run: operates a cluster with the recommended settings at a fixed request rate."""
