"""MONITOR. A client that doesn't read its output is subject to the limits of normal clients."""

from ..dispatch.registry import command, since
from ..dispatch.session import Session
from ..errors import CommandError
from ..features.monitors import Monitors
from ..resp.encoder import NO_REPLY, OK


@command("MONITOR", "admin noscript loading stale", group="server")
@since("1.0.0")
def monitor(session: Session, args: list[bytes], monitors: Monitors) -> bytes:
    """Streams all commands that the server executes."""
    if not session.may_block:
        raise CommandError(b"ERR MONITOR isn't allowed for DENY BLOCKING client")
    if Monitors in session.features:
        return NO_REPLY
    monitors.add(session)
    return OK
