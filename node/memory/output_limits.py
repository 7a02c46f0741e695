"""`client-output-buffer-limit`: disconnects clients that don't read their replies.

Only output that the kernel has not accepted yet counts, except for the first 16 KB. With a hard
limit for normal clients, the whole reply counts, as in Redis, and no part of a reply that exceeds
the limit is sent.
"""

from typing import Final

from ..dispatch.clients import Clients
from ..dispatch.context import NodeContext
from ..dispatch.session import OUTPUT_LIMIT_EXEMPT_BYTES, ClientKind, Session

#: The output limit for an unauthenticated client that doesn't read its errors.
UNAUTHENTICATED_OUTPUT_MAX_BYTES: Final = 1024 * 1024


class OutputLimits:
    """The output limits of one node."""

    def __init__(self, context: NodeContext, clients: Clients) -> None:
        self._context = context
        self._clients = clients
        #: The time at which each client first exceeded its soft limit.
        self._over_soft_limit_since_ms: dict[Session, int] = {}
        self._ticker = context.timers.add_ticker(
            "output_limits", self._on_tick, self._over_soft_limit_since_ms.__len__
        )
        #: Whether replies must be checked before they are sent.
        self.must_check_before_sending = False
        context.config.on_change("client-output-buffer-limit", self._on_limit_config_change)
        self._on_limit_config_change()

    def _on_limit_config_change(self) -> None:
        self.must_check_before_sending = (
            self._context.config.client_output_buffer_limit.normal.hard_bytes > 0
        )

    def disconnect_if_exceeded(self, session: Session, more_bytes: int = 0) -> bool:
        """Disconnect the client if its output exceeds a limit, and return whether it did."""
        reason = self._disconnect_reason(session, session.buffered_output_bytes + more_bytes)
        if reason is None:
            return False
        session.close_for_output_limit(reason)
        return True

    def _disconnect_reason(self, session: Session, waiting_bytes: int) -> str | None:
        if not session.authenticated and waiting_bytes > UNAUTHENTICATED_OUTPUT_MAX_BYTES:
            return "not authenticated"
        limit = self._context.config.output_buffer_limit(session.kind.value)
        hard_bytes = limit.hard_bytes
        if session.kind is ClientKind.REPLICA:
            waiting_bytes = session.unsent_bytes - session.exempt_replication_bytes
            # A reconnecting replica may get the whole backlog at once.
            hard_bytes = hard_bytes and max(hard_bytes, self._context.config.repl_backlog_size)
        else:
            waiting_bytes -= OUTPUT_LIMIT_EXEMPT_BYTES
        if hard_bytes and waiting_bytes > hard_bytes:
            return "hard limit"
        if not limit.soft_bytes or waiting_bytes <= limit.soft_bytes:
            self._over_soft_limit_since_ms.pop(session, None)
            return None
        now_ms = self._context.clock.unfrozen_now_ms
        since_ms = self._over_soft_limit_since_ms.setdefault(session, now_ms)
        self._ticker.update()
        return "soft limit" if now_ms - since_ms > limit.soft_seconds * 1000 else None

    def _on_tick(self) -> None:
        """Check the soft limits, which clients can exceed without new output."""
        for session in list(self._over_soft_limit_since_ms):
            if session.id not in self._clients.sessions or self.disconnect_if_exceeded(session):
                del self._over_soft_limit_since_ms[session]
