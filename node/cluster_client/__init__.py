"""A sans-I/O client for a standalone server or a cluster. See README.md."""
