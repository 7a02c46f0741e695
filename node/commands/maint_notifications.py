"""CLIENT MAINT_NOTIFICATIONS: subscribes a client to notifications of slot migrations."""

from ..dispatch.registry import command, since
from ..dispatch.session import Session
from ..errors import SYNTAX_ERROR, CommandError
from ..features.maintenance import MaintenanceNotifier
from ..resp.encoder import OK, RESP2

_ENDPOINT_TYPE_OPTION = b"MOVING-ENDPOINT-TYPE"
_ENDPOINT_TYPES = (b"none", b"internal-ip", b"internal-fqdn", b"external-ip", b"external-fqdn")


@command(
    "CLIENT MAINT_NOTIFICATIONS ON|OFF [MOVING-ENDPOINT-TYPE endpoint-type:string]",
    "noscript loading stale",
)
@since("8.0.0")
def maint_notifications(
    session: Session, args: list[bytes], maintenance: MaintenanceNotifier
) -> bytes:
    """Turns notifications of slot migrations for this client on or off."""
    endpoint_type = b"none"
    if len(args) > 3:
        if len(args) != 5 or args[3].upper() != _ENDPOINT_TYPE_OPTION:
            raise SYNTAX_ERROR
        endpoint_type = args[4].lower()
        if endpoint_type not in _ENDPOINT_TYPES:
            raise CommandError(b"ERR Unknown moving endpoint type")
    switch = args[2].upper()
    if switch == b"ON":
        if session.encoder is RESP2:
            raise CommandError(
                b"ERR Maintenance notifications are push messages, which require RESP3"
            )
        maintenance.subscribe(session, endpoint_type)
    elif switch == b"OFF":
        maintenance.unsubscribe(session)
    else:
        raise SYNTAX_ERROR
    return OK
