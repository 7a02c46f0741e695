"""Tests of the memory limits."""
