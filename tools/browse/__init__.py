"""`clustrio browse`: what is in a server or a cluster, on a page or as JSON; see README.md."""
