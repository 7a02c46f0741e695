"""Runs the tests on a Windows build of Python under Wine. See README.md."""
