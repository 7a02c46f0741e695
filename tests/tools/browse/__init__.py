"""Tests for the data browser: the "Data" view and `clustrio browse`."""
