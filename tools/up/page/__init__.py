"""The live page: a web UI for watching a cluster and injecting faults."""
