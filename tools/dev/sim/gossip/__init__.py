"""A simulator for failure detection and elections. See the README in `tools/dev/sim`."""
