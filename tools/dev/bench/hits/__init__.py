"""The misses of eviction policies, on traces of requests."""
