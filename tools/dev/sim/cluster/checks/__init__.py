"""The invariants that random runs check while they are running."""
