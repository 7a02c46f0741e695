"""Connects Raft (`raft/`) to a node's replication stream, files and clients."""
