"""HyperLogLog commands, which estimate the number of distinct elements.

A HyperLogLog uses at most 12 KiB and has a standard error of 0.81%. It is an ordinary string with a
well-known header, so clients can write arbitrary data to it. The functions in
`hyperloglog_format.py` therefore validate their input, and `_ERROR_REPLY_BY_EXCEPTION` maps their
exceptions to error replies.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from ...slots.keyspec import key_range_spec, single_key_spec
from ..core import in_core
from ..core.call.call import Call, byte_at
from ..core.types import hyperloglog_format
from ..core.types.hyperloglog import add_elements, is_hyperloglog
from ..dispatch.acl.access import READ_WRITE
from ..dispatch.registry import INSERT_KEY_SPECS, command_group, since
from ..dispatch.session import Session
from ..errors import CommandError
from ..resp.encoder import OK, ONE, ZERO, array, bulk, integer, simple_string

command = command_group("hyperloglog")

_NOT_A_HYPERLOGLOG: Final = CommandError(b"WRONGTYPE Key is not a valid HyperLogLog string value.")
_CORRUPT_HLL_ERROR: Final = CommandError(b"INVALIDOBJ Corrupted HLL object detected")


#: Exceptions raised for invalid values, and the corresponding error replies.
_INVALID_HLL_EXCEPTIONS: Final = (
    hyperloglog_format.NotHyperLogLogError,
    hyperloglog_format.CorruptedHyperLogLogError,
)
_ERROR_REPLY_BY_EXCEPTION: Final = {
    hyperloglog_format.NotHyperLogLogError: _NOT_A_HYPERLOGLOG,
    hyperloglog_format.CorruptedHyperLogLogError: _CORRUPT_HLL_ERROR,
}


@command("PFADD key [element...]", "write denyoom fast", INSERT_KEY_SPECS)
@since("2.8.9", "O(1) for each element")
@in_core
def pfadd(call: Call) -> None:
    """Adds elements to a HyperLogLog; returns whether the estimate may have changed."""
    text = call.key_string(1)
    if not (call.is_key_missing or is_hyperloglog(text)):
        raise _NOT_A_HYPERLOGLOG
    changes: int = add_elements(call, text)
    if changes < 0:
        raise _CORRUPT_HLL_ERROR
    call.reply_integer(min(changes, 1))


@in_core
def _reply_cached_estimate(call: Call) -> None:
    """Reply with the cached estimate if there is a single key and its cache is valid."""
    if call.arg_count == 2:
        text = call.key_string(1)
        # Bytes 8 to 15 hold the estimate, little-endian. Its highest bit marks it as outdated.
        if call.is_key_missing or (is_hyperloglog(text) and byte_at(text, 15) < 128):
            estimate: int = 0
            for index in range(15, 7, -1):
                estimate = estimate << 8 | byte_at(text, index)
            call.reply_integer(estimate)


@command(
    "PFCOUNT key...",
    "readonly may_replicate",
    (key_range_spec(1, "RW", "ACCESS", notes="The estimate is cached in the value"),),
    fast_path=_reply_cached_estimate,
)
@since("2.8.9", "O(1) for one key, where the estimate is cached; O(N) for N keys")
def pfcount(session: Session, args: list[bytes]) -> bytes:
    """Estimates the number of distinct elements in one or several HyperLogLogs."""
    db = session.db
    key = args[1]
    try:
        if len(args) > 2:
            return integer(
                hyperloglog_format.count_union(_values_of_existing_keys(session, args[1:]))
            )
        value = db.get_string(key)
        if value is None:
            return ZERO
        estimate, updated_value = hyperloglog_format.count(bytes(value))
    except _INVALID_HLL_EXCEPTIONS as error:
        raise _ERROR_REPLY_BY_EXCEPTION[type(error)] from None
    if updated_value is not None:
        # Updating the cached estimate modifies the value, so this read counts as a write.
        db.set_keeping_ttl(key, updated_value)
        db.record_change(key, "$", b"")
    return integer(estimate)


def _values_of_existing_keys(session: Session, keys: list[bytes]) -> Iterator[bytes]:
    """Yield the values of existing keys, lazily so that errors are raised in key order."""
    for key in keys:
        value = session.db.get_string(key)
        if value is not None:
            yield bytes(value)


@command(
    "PFMERGE destkey [sourcekey...]",
    "write denyoom",
    (single_key_spec(1, "RW", "ACCESS", "INSERT"), key_range_spec(2, "RO", "ACCESS")),
)
@since("2.8.9", "O(N), N HyperLogLogs")
def pfmerge(session: Session, args: list[bytes]) -> bytes:
    """Merges HyperLogLogs into one."""
    db = session.db
    destination = args[1]
    old = db.get_string(destination)
    try:
        new = hyperloglog_format.merge(
            None if old is None else bytes(old),
            _values_of_existing_keys(session, args[2:]),
            session.context.config.hll_sparse_max_bytes,
        )
    except _INVALID_HLL_EXCEPTIONS as error:
        raise _ERROR_REPLY_BY_EXCEPTION[type(error)] from None
    db.set_keeping_ttl(destination, new)
    db.record_change(destination, "$", b"pfadd")
    return OK


def _pfdebug_key_access_flags(args: Sequence[bytes]) -> int:
    # Some subcommands change the encoding, although the command is declared as read-only.
    return READ_WRITE


@command(
    "PFDEBUG subcommand key",
    "write denyoom admin",
    (single_key_spec(2, "RW", "ACCESS"),),
    access=_pfdebug_key_access_flags,
)
@since("2.8.9", "Depends on the subcommand")
def pfdebug(session: Session, args: list[bytes]) -> bytes:
    """Inspects a HyperLogLog, for tests."""
    db = session.db
    _, subcommand, key = args
    found = db.string_for_write(key)
    if found is None:
        raise CommandError(b"ERR The specified key does not exist")
    try:
        return _run_pfdebug_subcommand(session, subcommand, key, bytes(found))
    except _INVALID_HLL_EXCEPTIONS as error:
        raise _ERROR_REPLY_BY_EXCEPTION[type(error)] from None


def _run_pfdebug_subcommand(session: Session, subcommand: bytes, key: bytes, value: bytes) -> bytes:
    hyperloglog_format.require_valid_header(value)
    match subcommand.upper():
        case b"GETREG":
            registers = hyperloglog_format.read_registers(value)
            _make_dense(session, key, value)
            return array([integer(register) for register in registers])
        case b"DECODE":
            runs = hyperloglog_format.describe_runs(value)
            if runs is None:
                raise CommandError(b"ERR HLL encoding is not sparse")
            return bulk(runs)
        case b"ENCODING":
            return simple_string(hyperloglog_format.encoding_name(value))
        case b"TODENSE":
            return ONE if _make_dense(session, key, value) else ZERO
    # Redis truncates the name at the first NUL byte.
    raise CommandError(b"ERR Unknown PFDEBUG subcommand '%b'" % subcommand.partition(b"\0")[0])


def _make_dense(session: Session, key: bytes, value: bytes) -> bool:
    dense = hyperloglog_format.to_dense(value)
    if dense is None:
        return False
    session.db.set_keeping_ttl(key, dense)
    session.db.record_change(key, "$", b"")
    return True


@command("PFSELFTEST", "admin")
@since("2.8.9", "A matter of milliseconds")
def pfselftest(session: Session, args: list[bytes]) -> bytes:
    """Tests the HyperLogLog implementation."""
    failure = hyperloglog_format.self_test()
    if failure is not None:
        raise CommandError(failure)
    return OK
