"""Connection commands: authentication, protocol and database selection, PING and QUIT."""

from ..cluster_mode import NodeAuthentication
from ..core import in_core
from ..core.call.call import Call, parse_int_or_raise
from ..dispatch.acl.accounts import Accounts
from ..dispatch.checks import (
    SCRIPT_ERROR_MARK_HELLO_FIELD,
    ClusterAwareClient,
    ScriptErrorMarkingFeature,
)
from ..dispatch.parts import NodeParts
from ..dispatch.registry import Trait, command_group, since
from ..dispatch.session import FORWARDER_CLIENT_NAME, NoReply, Session
from ..dispatch.transaction import discard_transaction
from ..errors import (
    DB_OUT_OF_RANGE,
    NOT_AN_INT32,
    SYNTAX_ERROR,
    WRONG_PASSWORD,
    CommandError,
    as_c_string,
    wrong_arity,
)
from ..extensions.declaring import encode_module_list
from ..resp.encoder import OK, bulk, integer, simple_string
from ..values.numbers import parse_integer
from .client import set_client_name

command = command_group("connection")

_NO_AUTH_FLAGS = "noscript loading stale fast no_auth allow_busy"
_PING_ARITY_ERROR = wrong_arity("ping")
_INT32_MIN = -(1 << 31)
_INT32_MAX = (1 << 31) - 1


def _reply_to_subscriber_ping(call: Call) -> None:
    """Reply with the array ["pong", message], which a RESP2 subscriber can parse."""
    call.reply_raw(b"*2\r\n$4\r\npong\r\n")
    if call.arg_count == 2:
        call.reply_bulk(call.arg(1))
    else:
        call.reply_raw(b"$0\r\n\r\n")


@command(
    "PING [message]", "fast", traits=(Trait.ALLOWED_WHILE_SUBSCRIBED, Trait.FAILS_ON_DISK_ERROR)
)
@since("1.0.0", tips="request_policy:all_shards response_policy:all_succeeded")
@in_core
def ping(call: Call) -> None:
    """Returns PONG, or the given message."""
    if call.arg_count > 2:
        raise _PING_ARITY_ERROR
    if call.client.is_subscribed and not (call.is_resp3 or call.client.is_in_script):
        _reply_to_subscriber_ping(call)
    elif call.arg_count == 2:
        call.reply_bulk(call.arg(1))
    else:
        call.reply_raw(b"+PONG\r\n")


@command("ECHO message", "loading stale fast")
@since("1.0.0")
def echo(session: Session, args: list[bytes]) -> bytes:
    """Returns the given message."""
    return bulk(args[1])


@command(
    "QUIT",
    _NO_AUTH_FLAGS,
    arity=-1,
    traits=(Trait.NOT_QUEUED_IN_MULTI, Trait.ALLOWED_WHILE_SUBSCRIBED),
)
@since("1.0.0")
def quit_(session: Session, args: list[bytes]) -> bytes:
    """Closes the connection after the reply."""
    session.close(after_reply=True)
    return OK


@command(
    "SELECT index",
    "loading stale fast",
    traits=(Trait.SPANS_DATABASES,),
    databases=lambda _: (1,),
)
@since("1.0.0")
def select(session: Session, args: list[bytes]) -> bytes:
    """Selects a database."""
    index = parse_int_or_raise(args[1])
    if not _INT32_MIN <= index <= _INT32_MAX:
        raise NOT_AN_INT32
    keyspace = session.context.keyspace
    if index and keyspace.is_cluster_mode and keyspace.database_count == 1:
        raise CommandError(b"ERR SELECT is not allowed in cluster mode")
    if not 0 <= index < keyspace.database_count:
        raise DB_OUT_OF_RANGE
    session.db = keyspace.database(index)
    return OK


def log_in(
    session: Session, user: bytes, password: bytes, command_name: bytes, accounts: Accounts
) -> None:
    """Authenticate a client. On failure, raise an error and leave the session unchanged."""
    if not accounts.log_in(session, user, password, command_name):
        raise WRONG_PASSWORD
    session.request_stream.on_authenticated()


@command("AUTH [username] password", _NO_AUTH_FLAGS)
@since("1.0.0", "O(N) in the number of the user's passwords")
def auth(session: Session, args: list[bytes], accounts: Accounts, parts: NodeParts) -> bytes:
    """Authenticates the client."""
    if len(args) > 3:
        # Only the nodes of a cluster send more arguments, to authenticate to each other.
        node_auth = parts.get(NodeAuthentication)
        if node_auth is None:
            raise SYNTAX_ERROR
        return node_auth.handle_auth(session, args)
    if len(args) == 2 and accounts.default_user.needs_no_password:
        raise CommandError(
            b"ERR AUTH <password> called without any password configured for the default user. "
            b"Are you sure your configuration is correct?",
        )
    user = args[1] if len(args) == 3 else b"default"
    log_in(session, user, password=args[-1], command_name=args[0], accounts=accounts)
    return OK


@command("HELLO [protover:integer [AUTH (username password)] [SETNAME clientname]]", _NO_AUTH_FLAGS)
@since("6.0.0")
def hello(session: Session, args: list[bytes], accounts: Accounts) -> bytes:
    """Selects RESP2 or RESP3, optionally authenticates, and returns server information."""
    version = session.encoder.protocol
    if len(args) > 1:
        requested = parse_integer(args[1])
        if requested is None:
            raise CommandError(b"ERR Protocol version is not an integer or out of range")
        if requested not in (2, 3):
            raise CommandError(b"NOPROTO unsupported protocol version")
        version = requested
    credentials, name = _parse_hello_options(args)
    if credentials is not None:
        user, password = credentials
        log_in(session, user, password, command_name=args[0], accounts=accounts)
    if not session.authenticated:
        raise CommandError(
            b"NOAUTH HELLO must be called with the client already authenticated, otherwise the "
            b"HELLO <proto> AUTH <user> <pass> option can be used to authenticate the client and "
            b"select the RESP protocol version at the same time",
        )
    if name is not None:
        set_client_name(session, name)
        if name == FORWARDER_CLIENT_NAME:
            session.start_feature(ClusterAwareClient())
            session.start_feature(ScriptErrorMarkingFeature())
    session.use_protocol(version)
    config = session.context.config
    is_replica = session.context.keyspace.is_replica
    fields = {
        b"server": bulk(b"redis"),
        b"version": bulk(config.reported_redis_version.encode()),
        b"proto": integer(version),
        b"id": integer(session.id),
        b"mode": bulk(config.server_mode.encode()),
        b"role": bulk(b"replica" if is_replica else b"master"),
        b"modules": encode_module_list(session.encoder),
    }
    if config.is_sentinel:
        del fields[b"role"]
    if ScriptErrorMarkingFeature in session.features:
        fields[SCRIPT_ERROR_MARK_HELLO_FIELD.encode()] = integer(1)
    pairs = [bulk(field) + value for field, value in fields.items()]
    return session.encoder.map_header(len(pairs)) + b"".join(pairs)


def _parse_hello_options(args: list[bytes]) -> tuple[tuple[bytes, bytes] | None, bytes | None]:
    """Parse HELLO's options and return the credentials and the client name."""
    credentials: tuple[bytes, bytes] | None = None
    name: bytes | None = None
    position = 2
    while position < len(args):
        option = args[position].upper()
        remaining = len(args) - position - 1
        if option == b"AUTH" and remaining >= 2:
            credentials = (args[position + 1], args[position + 2])
            position += 3
        elif option == b"SETNAME" and remaining >= 1:
            name = args[position + 1]
            position += 2
        else:
            raise CommandError(
                b"ERR Syntax error in HELLO option '%b'" % as_c_string(args[position])
            )
    return credentials, name


@command(
    "RESET", _NO_AUTH_FLAGS, traits=(Trait.NOT_QUEUED_IN_MULTI, Trait.ALLOWED_WHILE_SUBSCRIBED)
)
@since("6.2.0")
def reset(session: Session, args: list[bytes], accounts: Accounts) -> bytes:
    """Resets the connection to its initial state."""
    # RESET undoes CLIENT REPLY OFF, but SKIP still applies to its reply.
    no_reply = session.feature_state(NoReply)
    is_reply_skipped = no_reply is not None and no_reply.replies_to_skip > 0
    discard_transaction(session)
    session.stop_all_features()
    session.db = session.context.keyspace.database(0)
    session.use_protocol(2)
    session.name = b""
    session.asking = False
    session.set_user(accounts.default_user, is_authenticated=accounts.allows_passwordless_login)
    return b"" if is_reply_skipped else simple_string(b"RESET")
