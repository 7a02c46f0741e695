"""The lock files, and a check of their wheels."""
