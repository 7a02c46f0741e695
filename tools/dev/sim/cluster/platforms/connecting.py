"""The part of `node/platforms/connecting.py` that a node uses, which works on simulated sockets."""

from clustrio.node.platforms.connecting import set_tcp_options

__all__ = ["disable_loopback_syn_retries", "set_tcp_options"]


def disable_loopback_syn_retries(descriptor: int, address: str) -> None:
    """Do nothing, because connecting to a closed port already fails immediately."""
