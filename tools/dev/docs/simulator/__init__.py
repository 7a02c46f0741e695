"""The static version of the live page, which runs a simulated cluster in the browser."""
