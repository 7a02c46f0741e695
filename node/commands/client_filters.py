"""The filters of CLIENT LIST and CLIENT KILL, each with a negated form (`NOT-USER admin`)."""

from collections.abc import Callable, Sequence
from typing import Final

from ..dispatch.acl.accounts import Accounts
from ..dispatch.clients import Clients
from ..dispatch.session import ClientKind, Session
from ..errors import SYNTAX_ERROR, CommandError
from ..replication.rejections import RedirectCapability
from ..values.numbers import parse_integer

#: Argument syntax shared by both commands.
CLIENT_FILTER_SYNTAX: Final = (
    "[ID client-id:integer...] [NOT-ID not-client-id:integer...] "
    "[TYPE (NORMAL|MASTER|PRIMARY|SLAVE|REPLICA|PUBSUB)] "
    "[NOT-TYPE not-type:oneof(NORMAL|MASTER|PRIMARY|SLAVE|REPLICA|PUBSUB)] "
    "[USER username] [NOT-USER not-username] [ADDR address] [NOT-ADDR not-address] "
    "[LADDR local-address] [NOT-LADDR not-local-address] [IP ip] [NOT-IP not-ip] "
    "[NAME client-name] [NOT-NAME not-client-name] [FLAGS flags] [NOT-FLAGS not-flags] "
    "[LIB-NAME lib-name] [NOT-LIB-NAME not-lib-name] [LIB-VER lib-version] "
    "[NOT-LIB-VER not-lib-version] [CAPA capa] [NOT-CAPA not-capa] "
    "[DB db-id:integer] [NOT-DB not-db-id:integer] "
    "[MAXAGE maxage:integer] [IDLE idle:integer] [SKIPME (YES|NO)]"
)

Filter = Callable[[Session], bool]

_CLIENT_KINDS_BY_NAME: Final = {kind.value.encode(): kind for kind in ClientKind} | {
    b"slave": ClientKind.REPLICA,
    b"primary": ClientKind.MASTER,
}
_NEGATION_PREFIX: Final = b"NOT-"
#: Filters that compare a string attribute of the connection.
_STRING_FILTER_GETTERS: Final[dict[bytes, Callable[[Session], bytes]]] = {
    b"ADDR": lambda other: other.address.encode(),
    b"LADDR": lambda other: other.local_address.encode(),
    b"IP": lambda other: other.address.rpartition(":")[0].strip("[]").encode(),
    b"NAME": lambda other: other.name,
    b"LIB-NAME": lambda other: other.library_name,
    b"LIB-VER": lambda other: other.library_version,
}
#: The client flags that this server reports, in the order that Redis uses.
_CLIENT_FLAG_ORDER: Final = "OSMPxbtRBcAreT"
#: The flags that the FLAGS filter accepts.
_FILTERABLE_FLAGS: Final = frozenset(b"AbBcdeiMNOPrRStTuUx")
_BAD_CLIENT_LIST_ID: Final = CommandError(b"ERR Invalid client ID")
_BAD_CLIENT_KILL_ID: Final = CommandError(b"ERR client-id should be greater than 0")
_MILLISECONDS_PER_SECOND: Final = 1000


def client_flags(session: Session) -> str:
    """Return a connection's flags in the format of CLIENT LIST."""
    flags = {
        "S": session.kind is ClientKind.REPLICA,
        "M": session.kind is ClientKind.MASTER,
        "x": session.multi_queue is not None,
        "b": session.is_blocked,
        "c": session.closes_after_reply,
        "A": session.is_closing_now,
    }
    feature_flags = "".join(feature.client_list_flags for feature in session.features.values())
    return (
        "".join(each for each in _CLIENT_FLAG_ORDER if flags.get(each) or each in feature_flags)
        or "N"
    )


def client_capabilities(session: Session) -> str:
    """Return a client's capabilities in the format of CLIENT LIST."""
    return "r" if RedirectCapability in session.features else ""


def select_clients(
    session: Session,
    args: Sequence[bytes],
    clients: Clients,
    accounts: Accounts,
    *,
    is_killing: bool,
) -> list[Session]:
    """Return the connections that match all filters.

    If a filter is repeated, the last occurrence wins.
    """
    filters: dict[bytes, Filter] = {}
    skip_me = is_killing
    position = 0
    while position < len(args):
        name = args[position].upper()
        values = args[position + 1 :]
        if not values:
            raise SYNTAX_ERROR
        position += 2
        if name == b"SKIPME":
            if values[0].lower() not in (b"yes", b"no"):
                raise SYNTAX_ERROR
            skip_me = values[0].lower() == b"yes"
        elif name in (b"ID", b"NOT-ID"):
            ids = _parse_leading_ids(values, is_killing=is_killing)
            position += len(ids) - 1
            filters[name] = _make_id_filter(ids)
        else:
            filters[name] = _make_filter(session, name, values[0], accounts)

    def is_selected(other: Session) -> bool:
        if other.is_closing_now or (skip_me and other is session):
            return False
        return all(
            matches(other) != name.startswith(_NEGATION_PREFIX) for name, matches in filters.items()
        )

    return [other for other in clients.sessions.values() if is_selected(other)]


def _parse_leading_ids(args: Sequence[bytes], *, is_killing: bool) -> list[int]:
    ids: list[int] = []
    for arg in args:
        number = parse_integer(arg)
        if number is None and ids:
            break
        if number is None or (is_killing and number < 1):
            raise _BAD_CLIENT_KILL_ID if is_killing else _BAD_CLIENT_LIST_ID
        ids.append(number)
    return ids


def _make_id_filter(ids: Sequence[int]) -> Filter:
    requested = frozenset(ids)
    return lambda other: other.id in requested


def _make_filter(session: Session, name: bytes, value: bytes, accounts: Accounts) -> Filter:
    """Return the predicate for a filter. The caller applies any NOT- prefix."""
    kind = name.removeprefix(_NEGATION_PREFIX)
    if kind in _STRING_FILTER_GETTERS:
        text_of = _STRING_FILTER_GETTERS[kind]
        return lambda other: text_of(other) == value
    now_ms = session.context.clock.unfrozen_now_ms
    match kind:
        case b"TYPE":
            requested = _CLIENT_KINDS_BY_NAME.get(value.lower())
            if requested is None:
                raise CommandError(b"ERR Unknown client type '%b'" % value)
            return lambda other: other.kind is requested
        case b"USER":
            if not accounts.has_user(value) and value != accounts.peer_node_user.name:
                raise CommandError(b"ERR No such user '%b'" % value)
            return lambda other: other.acl_user.name == value
        case b"FLAGS":
            if not _FILTERABLE_FLAGS.issuperset(value):
                raise CommandError(b"ERR Unknown flags found in the provided filter: %b" % value)
            return lambda other: set(value) <= set(client_flags(other).encode())
        case b"CAPA":
            if value.strip(b"r"):
                raise CommandError(b"ERR Unknown capa found in the provided filter: %b" % value)
            return lambda other: set(value) <= set(client_capabilities(other).encode())
        case b"DB":
            index = _parse_integer_option(value, b"DB")
            count = session.context.keyspace.database_count
            if not 0 <= index < count:
                raise CommandError(b"ERR DB number should be between 0 and %d" % (count - 1))
            return lambda other: other.db.index == index
    # These filters have no NOT- form.
    match name:
        case b"MAXAGE":
            age_ms = _parse_positive_option(value, b"maxage") * _MILLISECONDS_PER_SECOND
            return lambda other: now_ms - other.created_ms >= age_ms
        case b"IDLE":
            idle_ms = _parse_positive_option(value, b"idle") * _MILLISECONDS_PER_SECOND
            return lambda other: now_ms - other.last_request_ms >= idle_ms
    raise SYNTAX_ERROR


def _parse_integer_option(value: bytes, name: bytes) -> int:
    number = parse_integer(value)
    if number is None:
        raise CommandError(b"ERR %b is not an integer or out of range" % name)
    return number


def _parse_positive_option(value: bytes, name: bytes) -> int:
    number = _parse_integer_option(value, name)
    if number < 1:
        raise CommandError(b"ERR %b should be greater than 0" % name)
    return number
