"""The connections of the cluster bus, and the startup of a cluster node."""
