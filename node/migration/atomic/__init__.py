"""Atomic migration: copying whole slots in the background, and then handing them over."""
