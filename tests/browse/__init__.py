"""The view "Data", and `clustrio browse`."""
