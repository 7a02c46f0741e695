"""Distinguishes a dead machine from a busy process, whose kernel still answers.

A host is only silent if it does neither of the following:

* Acknowledge data on the open links. The kernel does that even if the listen backlog is full, or a
  firewall drops new connections. This usually ends a check before it has opened any connection.
* Accept or refuse a new connection. TCP retransmits only once or twice during a check, so after a
  lost packet or a short outage, only new attempts show that the host is there.

Anything inconclusive counts as an answer, so that the node timeout applies.
"""

from collections.abc import Sequence
from contextlib import ExitStack, closing
from typing import Final, Protocol

import trio

from ....gossip.model.outputs import CheckHost
from ...platforms import sockets

#: A check counts attempts instead of time, so that a stall of this process can't blame the peer.
_ATTEMPT_COUNT: Final = 11
_ATTEMPT_INTERVAL_S: Final = 0.05
_DNS_TIMEOUT_S: Final = 1.0


class ProbedLink(Protocol):
    """An open link to the host, on which the caller has just queued a packet."""

    tcp_socket: trio.socket.SocketType | None
    outgoing_bytes: int


async def is_host_silent(order: CheckHost, source: str | None, links: Sequence[ProbedLink]) -> bool:
    """Return whether a host doesn't answer at all. `source` is the local address to use."""
    started_s = trio.current_time()

    def has_answered(link: ProbedLink) -> bool:
        return link.tcp_socket is not None and not sockets.is_ack_overdue(
            link.tcp_socket, trio.current_time() - started_s
        )

    attempts: list[sockets.Socket] = []
    try:
        with trio.fail_after(_DNS_TIMEOUT_S):
            ips = await sockets.resolve(order.ip)
        with ExitStack() as stack:
            while True:
                await trio.sleep(_ATTEMPT_INTERVAL_S)
                if any(has_answered(link) for link in links if not link.outgoing_bytes):
                    return False
                if any(map(sockets.is_attempt_answered, attempts)):
                    return False
                if len(attempts) == _ATTEMPT_COUNT:
                    return not any(map(has_answered, links))
                attempt = sockets.start_attempt(ips[len(attempts) % len(ips)], order.cport, source)
                attempts.append(stack.enter_context(closing(attempt)))
    except OSError, trio.TooSlowError:
        # This is either a refusal, or a local problem such as a lack of file descriptors.
        return False
