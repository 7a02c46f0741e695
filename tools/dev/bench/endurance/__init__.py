"""The two-hour soak test: checks that no write is lost, and that resource usage levels off."""
