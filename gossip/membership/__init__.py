"""Which nodes belong to the cluster, and the links to them."""
