"""Production accidents, and what a client observes on Redis, Valkey and Clustrio."""
