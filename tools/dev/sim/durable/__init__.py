"""A simulator for durable shards. See the README in `tools/dev/sim`."""
