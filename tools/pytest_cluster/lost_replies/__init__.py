"""`pytest --redis-faults`: rerun each passing test with one lost reply at a time."""
