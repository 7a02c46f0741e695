"""Detect connections that don't pass through the relay, and so would escape a network fault."""

import contextlib
from collections.abc import Sequence
from typing import Final, cast

from ..common.wire import CallError
from .errors import NotSupportedError
from .node import Node, internals_of
from .views import quick_connection

#: The directives that let clients, and replicas, avoid a node's plain TCP port.
CLIENT_BYPASSES: Final = ("tls-port", "unixsocket", "http-port")
REPLICA_BYPASSES: Final = ("tls-replication",)
_DISABLED_VALUES: Final = ("", "0", "no")


def reject_bypasses(node: Node, directives: Sequence[str]) -> None:
    """Raise NotSupportedError if one of these directives is enabled on a node."""
    values = dict(internals_of(node).launch_directives)
    if node.is_up:
        # CONFIG SET can enable TLS too. If the node doesn't reply, its directives have to suffice.
        with contextlib.suppress(OSError, CallError), quick_connection(node) as connection:
            reply = cast("list[bytes]", connection.call("CONFIG", "GET", *directives))
            texts = [each.decode(errors="replace") for each in reply]
            values |= zip(texts[::2], texts[1::2], strict=True)
    for name in directives:
        if values.get(name, "").lower() not in _DISABLED_VALUES:
            raise NotSupportedError(
                f"node {node.number} has {name} set, but a cluster's network faults only affect "
                f"its plain TCP ports: remove {name}, or kill or pause the node instead"
            )
