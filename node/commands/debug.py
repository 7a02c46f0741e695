"""DEBUG: inspects internals and triggers special situations in tests.

It requires `enable-debug-command`. As in Redis, DEBUG is a single command: its subcommands have no
entries in the command table, no arity errors and no statistics of their own.
"""

from collections.abc import Callable
from typing import Any, Final

from attrs import frozen

from ...slots.hashing import SLOT_COUNT
from ..cluster_mode import Cluster, ask
from ..config.kinds import MEMORY_UNITS
from ..core.call.call import parse_int_or_raise
from ..data.digest import data_digest, key_digest
from ..data.value_types import encoding_name
from ..dispatch.acl.accounts import Accounts
from ..dispatch.debug_switches import DebugSwitches
from ..dispatch.parts import NodeParts
from ..dispatch.process import Process
from ..dispatch.registry import command, since
from ..dispatch.session import Session
from ..errors import (
    MUST_BE_POSITIVE,
    NO_SUCH_KEY,
    NOT_AN_INTEGER,
    OUT_OF_RANGE,
    CommandError,
    subcommand_syntax_error,
)
from ..formats.rdb import encode_value
from ..persistence.status import Persistence
from ..replication.state import Replication
from ..resp.encoder import OK, array, bulk, integer, simple_string
from ..values.glob import glob_match
from ..values.numbers import parse_float_loosely, parse_integer
from .cluster_requests import decode_node_id, execute_cluster_request
from .config_commands import rewrite_config_file
from .privileges import require_command_enabled
from .protocol_samples import protocol_sample

SubcommandFunction = Callable[..., bytes]

_LRU_CLOCK_MASK: Final = (1 << 24) - 1
_SLEEP_MAX_S: Final = 86_400.0
_POPULATE_KEY_LENGTH_MAX: Final = 127
_POPULATE_VALUE_BYTES_MAX: Final = 512 * 1024 * 1024
_QUICKLIST_PACKED_THRESHOLD_MAX: Final = 4 * 1024**3
_BAD_PACKED_THRESHOLD: Final = CommandError(
    b"ERR argument must be a memory value bigger than 1 and smaller than 4gb"
)
_RELOAD_OPTIONS: Final = frozenset({b"MERGE", b"NOFLUSH", b"NOSAVE"})
#: Valkey's argument for DROP-CLUSTER-PACKET-FILTER that drops every packet.
_ALL_PACKET_TYPES: Final = -2
_LINK_DIRECTIONS: Final = (b"TO", b"FROM", b"ALL")


@frozen
class Subcommand:
    """A DEBUG subcommand.

    `min_args` and `max_args` bound its argument count, including both names.
    """

    min_args: int
    max_args: int
    usage: str
    help: str
    function: SubcommandFunction


_SUBCOMMANDS: Final[dict[bytes, Subcommand]] = {}


def _register_subcommand(
    usage: str, min_args: int, max_args: int
) -> Callable[[SubcommandFunction], Any]:
    """Register a function under the first word of `usage`; its docstring is the help text."""

    def enter(function: SubcommandFunction) -> SubcommandFunction:
        assert function.__doc__, usage
        name = usage.split()[0].encode()
        _SUBCOMMANDS[name] = Subcommand(min_args, max_args, usage, function.__doc__ or "", function)
        return function

    return enter


@command(
    "DEBUG subcommand [arg...]",
    "admin noscript loading stale protected touches_arbitrary_keys",
    group="server",
)
@since("1.0.0", "Depends on the subcommand")
def debug(session: Session, args: list[bytes], parts: NodeParts) -> bytes:
    """Inspects and changes internals, for tests."""
    require_command_enabled(session, "DEBUG", session.context.config.enable_debug_command)
    subcommand = _SUBCOMMANDS.get(args[1].upper())
    if subcommand is None or not subcommand.min_args <= len(args) <= subcommand.max_args:
        raise subcommand_syntax_error("DEBUG", args[1])
    return parts.bind(subcommand.function, 2)(session, args)


_UNLIMITED_ARGS: Final = 1 << 31


def _is_nonzero_integer(arg: bytes) -> bool:
    """Return whether `arg` is a nonzero integer. Like C's atoi(), treat garbage as 0."""
    return bool(parse_integer(arg))


# --- the data ------------------------------------------------------------------------------------


@_register_subcommand("DIGEST", 2, 2)
def _debug_digest(session: Session, args: list[bytes]) -> bytes:
    """Returns a digest of the dataset, which matches the digest of Redis for equal data."""
    return simple_string(data_digest(session.context.keyspace).hex().encode())


@_register_subcommand("DIGEST-VALUE [key ...]", 2, _UNLIMITED_ARGS)
def _debug_digest_value(session: Session, args: list[bytes]) -> bytes:
    """Returns the digests of the values of the given keys."""
    return array([simple_string(key_digest(session.db, key).hex().encode()) for key in args[2:]])


def _value_even_if_expired(session: Session, key: bytes) -> Any:
    """Return the value of a key, even if it has expired."""
    db = session.db
    value = db.get_even_if_expired(key)
    if value is None:
        raise NO_SUCH_KEY
    return value


@_register_subcommand("OBJECT key", 3, 3)
def _debug_object(session: Session, args: list[bytes]) -> bytes:
    """Shows how a key's value is stored."""
    db = session.db
    key = args[2]
    value = _value_even_if_expired(session, key)
    # A dump also has the type, a version and a checksum.
    size_bytes = len(encode_value(value, compress=session.context.config.rdbcompression)) - 11
    idle_s = db.idle_s(key)
    last_access_s = session.context.clock.now_ms // 1000 - idle_s
    return simple_string(
        b"Value at:0x%012x refcount:1 encoding:%b serializedlength:%d lru:%d lru_seconds_idle:%d"
        % (id(value), encoding_name(value), size_bytes, last_access_s & _LRU_CLOCK_MASK, idle_s),
    )


@_register_subcommand("POPULATE count [prefix] [size]", 3, 5)
def _debug_populate(session: Session, args: list[bytes]) -> bytes:
    """Creates count strings named prefix:0, prefix:1, ... (default: key), unless they exist."""
    count = _parse_non_negative(args[2])
    # Redis formats the key as a C string in a small buffer, so truncate it the same way.
    prefix = args[3].partition(b"\0")[0] if len(args) > 3 else b"key"
    size = _parse_non_negative(args[4]) if len(args) > 4 else 0
    if size > _POPULATE_VALUE_BYTES_MAX:
        raise OUT_OF_RANGE
    db = session.db
    for number in range(count):
        key = (b"%b:%d" % (prefix, number))[:_POPULATE_KEY_LENGTH_MAX]
        if db.lookup_no_touch(key) is None:
            text = b"value:%d" % number
            db.set(key, text[:size].ljust(size, b"\0") if size else text)
    return OK


def _parse_non_negative(arg: bytes) -> int:
    number = parse_integer(arg)
    if number is None or number < 0:
        raise MUST_BE_POSITIVE
    return number


@_register_subcommand("HTSTATS database", 3, 3)
def _debug_htstats(session: Session, args: list[bytes]) -> bytes:
    """Shows how the keys of a database are distributed over its slots."""
    number = parse_int_or_raise(args[2])
    keyspace = session.context.keyspace
    if not 0 <= number < keyspace.database_count:
        raise CommandError(b"ERR Out of range database")
    database = keyspace.database(number)
    sizes = list(map(database.count_keys_in_slot, database.non_empty_slots()))
    text = (
        f"[Dictionary HT]\n tables: {SLOT_COUNT}\n number of elements: {sum(sizes)}\n"
        f" tables in use: {len(sizes)}\n largest table: {max(sizes, default=0)}\n"
        f"[Expires HT]\n number of elements: {database.volatile_key_count}\n"
    )
    return session.encoder.verbatim(text.encode())


@_register_subcommand("HTSTATS-KEY key", 3, 3)
def _debug_htstats_key(session: Session, args: list[bytes]) -> bytes:
    """Returns the number of elements in the table of a key."""
    if not session.db.exists(args[2]):
        raise NO_SUCH_KEY
    value = _value_even_if_expired(session, args[2])
    encoding = encoding_name(value)
    if encoding not in (b"hashtable", b"skiplist"):
        raise CommandError(
            b"ERR The value stored at the specified key is not represented using an hash table",
        )
    return session.encoder.verbatim(b"[Value HT]\n number of elements: %d\n" % len(value))


@_register_subcommand("SDSLEN key", 3, 3)
def _debug_sdslen(session: Session, args: list[bytes]) -> bytes:
    """Returns the lengths of a key and its string."""
    key = args[2]
    value = _value_even_if_expired(session, key)
    if encoding_name(value) not in (b"embstr", b"raw"):
        raise CommandError(b"ERR Not an sds encoded string.")
    return simple_string(
        b"key_sds_len:%d, key_sds_avail:0, key_zmalloc: %d, val_sds_len:%d, val_sds_avail:0, "
        b"val_zmalloc: %d" % (len(key), len(key), len(value), len(value)),
    )


@_register_subcommand("LISTPACK key", 3, 3)
def _debug_listpack(session: Session, args: list[bytes]) -> bytes:
    """Accepted for values in a compact encoding; shows nothing."""
    value = _value_even_if_expired(session, args[2])
    if encoding_name(value) != b"listpack":
        raise CommandError(b"ERR Not a listpack encoded object.")
    return simple_string(b"Compact values have no listpack here.")


@_register_subcommand("QUICKLIST key [0|1]", 3, 4)
def _debug_quicklist(session: Session, args: list[bytes]) -> bytes:
    """Accepted for long lists; shows nothing."""
    value = _value_even_if_expired(session, args[2])
    if encoding_name(value) != b"quicklist":
        raise CommandError(b"ERR Not a quicklist encoded object.")
    return simple_string(b"Long lists have no quicklist here.")


@_register_subcommand("STRINGMATCH-LEN pattern text", 4, 4)
def _debug_stringmatch_len(session: Session, args: list[bytes]) -> bytes:
    """Returns 1 if a string matches a pattern, otherwise 0."""
    return integer(int(glob_match(args[2], args[3])))


# --- the server ----------------------------------------------------------------------------------


@_register_subcommand("SLEEP seconds", 3, 3)
def _debug_sleep(session: Session, args: list[bytes], process: Process) -> bytes:
    """Blocks the whole server for the given number of seconds, which may be fractional."""
    seconds = parse_float_loosely(args[2]) or 0.0
    if seconds > 0:
        process.sleep(min(seconds, _SLEEP_MAX_S))
    return OK


@_register_subcommand("SEGFAULT", 2, 2)
def _debug_segfault(session: Session, args: list[bytes], process: Process) -> bytes:
    """Crashes the server, to test failovers."""
    process.crash()
    return OK


@_register_subcommand("SET-ACTIVE-EXPIRE 0|1", 3, 3)
def _set_active_expire(session: Session, args: list[bytes], switches: DebugSwitches) -> bytes:
    """Sets whether expired keys are deleted before they are accessed."""
    switches.is_active_expiry_enabled = _is_nonzero_integer(args[2])
    return OK


@_register_subcommand("PAUSE-CRON 0|1", 3, 3)
def _pause_cron(session: Session, args: list[bytes], switches: DebugSwitches) -> bytes:
    """Stops periodic tasks; blocked clients still time out."""
    switches.cron_is_paused = _is_nonzero_integer(args[2])
    return OK


@_register_subcommand("ERROR text", 3, 3)
def _debug_error(session: Session, args: list[bytes]) -> bytes:
    """Returns an error with this text."""
    raise CommandError(args[2])


@_register_subcommand("LOG text", 3, 3)
def _debug_log(session: Session, args: list[bytes]) -> bytes:
    """Writes a message to the log."""
    session.context.log.warning(f"DEBUG LOG: {args[2].decode('latin-1')}")
    return OK


@_register_subcommand("PROTOCOL kind", 3, 3)
def _debug_protocol(session: Session, args: list[bytes]) -> bytes:
    """Returns an example of a reply type, such as map or verbatim."""
    return protocol_sample(session.encoder, args[2])


@_register_subcommand("CHANGE-REPL-ID", 2, 2)
def _change_replication_id(session: Session, args: list[bytes], replication: Replication) -> bytes:
    """Changes the replication ID."""
    replication.change_replid()
    session.context.log.warning("Changing replication IDs after receiving change-repl-id")
    return OK


@_register_subcommand("REPLICATE word ...", 3, _UNLIMITED_ARGS)
def _debug_replicate(session: Session, args: list[bytes]) -> bytes:
    """Sends a command to replicas and the append-only file without running it."""
    db = session.db
    db.effects.propagate_before_current(db.index, args[2:])
    return OK


@_register_subcommand("REPLYBUFFER PEAK-RESET-TIME NEVER|RESET|milliseconds | RESIZING 0|1", 4, 4)
def _debug_replybuffer(session: Session, args: list[bytes]) -> bytes:
    """Accepted without effect: reply buffers have no fixed size."""
    option = args[2].upper()
    value = args[3].upper()
    if option == b"RESIZING":
        return OK
    if option == b"PEAK-RESET-TIME":
        if value not in (b"NEVER", b"RESET") and parse_integer(value) is None:
            raise NOT_AN_INTEGER
        return OK
    raise subcommand_syntax_error("DEBUG", args[1])


@_register_subcommand("QUICKLIST-PACKED-THRESHOLD size", 3, 3)
def _debug_packed_threshold(session: Session, args: list[bytes]) -> bytes:
    """Accepted without effect: lists have no packed nodes."""
    digits = args[2].rstrip(b"bkmgBKMG")
    number = parse_integer(digits)
    unit = MEMORY_UNITS.get(args[2][len(digits) :].lower().decode())
    if number is None or unit is None or not 0 <= number * unit <= _QUICKLIST_PACKED_THRESHOLD_MAX:
        raise _BAD_PACKED_THRESHOLD
    return OK


@_register_subcommand("AOF-FLUSH-SLEEP microseconds", 3, 3)
def _debug_aof_flush_sleep(session: Session, args: list[bytes], switches: DebugSwitches) -> bytes:
    """Delays each write to the append-only file, to simulate slow disks."""
    switches.aof_write_delay_us = parse_integer(args[2]) or 0
    return OK


@_register_subcommand("SET-SKIP-CHECKSUM-VALIDATION 0|1", 3, 3)
def _debug_skip_checksum_validation(
    session: Session, args: list[bytes], switches: DebugSwitches
) -> bytes:
    """Sets whether checksums of serialized data are ignored."""
    switches.skip_checksums = _is_nonzero_integer(args[2])
    return OK


@_register_subcommand("SET-DISABLE-DENY-SCRIPTS 0|1", 3, 3)
def _debug_set_disable_deny_scripts(
    session: Session, args: list[bytes], switches: DebugSwitches
) -> bytes:
    """Sets whether scripts may run commands that are not allowed in scripts."""
    switches.allow_noscript_commands = _is_nonzero_integer(args[2])
    return OK


@_register_subcommand("CONFIG-REWRITE-FORCE-ALL", 2, 2)
def _debug_config_rewrite_all(
    session: Session, args: list[bytes], accounts: Accounts, process: Process
) -> bytes:
    """Writes the whole configuration to its file, including defaults."""
    return rewrite_config_file(session.context, accounts, process, shows_defaults=True)


@_register_subcommand("STRUCTSIZE", 2, 2)
def _debug_structsize(session: Session, args: list[bytes]) -> bytes:
    """Returns the sizes of basic structures; strings have no header here."""
    return bulk(b"bits:64 robj:0 dictentry:48 sdshdr8:33 ")


@_register_subcommand("HELP", 2, 2)
def _help_reply(session: Session, args: list[bytes]) -> bytes:
    """Prints this help."""
    lines = ["DEBUG <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"]
    for _, entry in sorted(_SUBCOMMANDS.items()):
        lines += (entry.usage, f"    {entry.help}")
    return array([simple_string(line.encode()) for line in lines])


# --- persistence ----------------------------------------------------------------------------------


@_register_subcommand("RELOAD [MERGE] [NOFLUSH] [NOSAVE]", 2, _UNLIMITED_ARGS)
def _debug_reload(session: Session, args: list[bytes], persistence: Persistence) -> bytes:
    """Saves the data and loads it again."""
    options = {arg.upper() for arg in args[2:]}
    if not options <= _RELOAD_OPTIONS:
        raise CommandError(b"ERR DEBUG RELOAD only supports the MERGE, NOFLUSH and NOSAVE options.")
    session.db.effects.propagate_instead(session.db.index)
    flush = b"NOFLUSH" not in options
    save_before = b"NOSAVE" not in options
    if not persistence.files.reload_snapshot(flush, save_before, b"MERGE" in options):
        raise CommandError(b"ERR Error trying to load the RDB dump, check server logs.")
    session.context.log.warning("DB reloaded by DEBUG RELOAD")
    return OK


@_register_subcommand("LOADAOF", 2, 2)
def _debug_load_aof(
    session: Session, args: list[bytes], persistence: Persistence, replication: Replication
) -> bytes:
    """Loads the append-only file again."""
    if replication.is_durable_member:
        # Loading may truncate the log, which `ShardRecovery` can only handle at startup.
        raise CommandError(
            b"ERR DEBUG LOADAOF is not allowed in a durable shard. Restart the node instead."
        )
    session.db.effects.propagate_instead(session.db.index)
    if not persistence.files.reload_aof():
        raise CommandError(b"ERR Error trying to load the AOF files, check server logs.")
    session.context.log.warning("Append Only File loaded by DEBUG LOADAOF")
    return OK


# --- the cluster bus ------------------------------------------------------------------------------


@_register_subcommand("DROP-CLUSTER-PACKET-FILTER type", 3, 3)
def _debug_drop_packet_filter(session: Session, args: list[bytes], parts: NodeParts) -> bytes:
    """Drops packets of one type; -1: none."""
    from ...gossip.protocol.messages import MessageType

    number = parse_int_or_raise(args[2])
    types = set(MessageType) if number == _ALL_PACKET_TYPES else {number}
    cluster = parts.get(Cluster)
    if cluster is None:
        return OK
    return execute_cluster_request(
        session, ask.DropPacketTypes(frozenset(int(kind) for kind in types)), cluster
    )


@_register_subcommand("CLOSE-CLUSTER-LINK-ON-PACKET-DROP 0|1", 3, 3)
def _debug_close_link_on_drop(session: Session, args: list[bytes], parts: NodeParts) -> bytes:
    """Also closes their links."""
    cluster = parts.get(Cluster)
    if cluster is None:
        return OK
    return execute_cluster_request(
        session, ask.CloseLinkOnPacketDrop(_is_nonzero_integer(args[2])), cluster
    )


@_register_subcommand("CLUSTERLINK KILL to|from|all node-id", 5, 5)
def _debug_clusterlink_kill(session: Session, args: list[bytes], parts: NodeParts) -> bytes:
    """Cuts links to another node."""
    cluster = parts.get(Cluster)
    if cluster is None:
        raise CommandError(b"ERR Debug option only available for cluster mode enabled setup!")
    node_id = decode_node_id(args[4])
    if node_id not in cluster.core.view.nodes:
        raise CommandError(b"ERR Unknown node %b" % args[4])
    direction = args[3].upper()
    if args[2].upper() != b"KILL" or direction not in _LINK_DIRECTIONS:
        raise CommandError(b"ERR Unknown direction %b" % args[3])
    request = ask.KillLinks(
        node_id, kills_outbound=direction != b"FROM", kills_inbound=direction != b"TO"
    )
    return execute_cluster_request(session, request, cluster)
