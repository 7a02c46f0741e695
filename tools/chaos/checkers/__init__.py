"""Checks a recorded history, with one file per group of guarantees.

A checker is a function of the history and returns figures and findings. Findings that break no
guarantee are reported, too: they show what asynchronous replication costs.
"""
