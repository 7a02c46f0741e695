"""Connects `node.durable.raft` to a node's replication stream, files and clients."""
