"""`pytest --redis-faults`: audit the requests of each passing test, and rerun it with faults."""
