"""The part of `node/platforms/connecting.py` that a node uses, which works on simulated sockets."""

from clustrio.node.platforms.connecting import set_tcp_options

__all__ = ["set_tcp_options"]
