"""Load extensions, enforce their time limits, and run their slow work."""
