"""Local servers and clusters with fault injection: `LocalCluster` and its components.

`cluster.py` contains the public API. `shape.py` plans the topology, `ports.py` reserves ports,
`threads.py` and `processes.py` run the nodes, `relay.py` proxies the traffic between them, and
`scripted.py` injects error replies and loses replies.
"""
