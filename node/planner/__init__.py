"""Server integration for `node/planner/protocol`. Only imported if `cluster-join` is set."""
