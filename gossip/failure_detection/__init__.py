"""When a node is suspected (PFAIL), and when the cluster agrees that it has failed (FAIL)."""
