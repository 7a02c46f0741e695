"""The messages of the cluster bus, and their encoding."""
