"""Pure functions that choose the next step toward the declared number of shards and replicas."""
