"""The Raft-based consensus protocol for durable shards. See the README."""
