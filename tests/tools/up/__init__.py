"""Tests of the control port and the page of `clustrio up`."""
