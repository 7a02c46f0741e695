"""The CPU time per request with the settings that are used in production."""
