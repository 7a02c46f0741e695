"""An HTTP API for watching a cluster and injecting faults, used by the web page and scripts."""
