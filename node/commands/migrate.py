"""MIGRATE: moves or copies keys to another server."""

from collections.abc import Sequence
from typing import Final

from ...slots.keyspec import FindRange, keyword_key_spec, single_key_spec, with_custom_finder
from ..dispatch.registry import Trait, command, since
from ..dispatch.session import Session
from ..errors import NOT_AN_INTEGER, SYNTAX_ERROR, CommandError
from ..migration.key_by_key.transfers import KeyTransfer, KeyTransfers
from ..resp.encoder import simple_string
from ..values.numbers import parse_integer

_KEY_ARG_INDEX: Final = 3
_FIRST_OPTION_INDEX: Final = 6
_DEFAULT_TIMEOUT_MS: Final = 1000
_NOKEY_REPLY: Final = simple_string(b"NOKEY")
_KEY_AND_KEYS_CONFLICT: Final = CommandError(
    b"ERR When using MIGRATE KEYS option, the key argument must be set to the empty string",
)
#: The authentication options and the number of arguments that each takes.
_AUTH_OPTION_ARG_COUNTS: Final = {b"AUTH": 1, b"AUTH2": 2}


def _single_key_position(args: Sequence[bytes]) -> Sequence[int]:
    """Return the position of the single key, or nothing if the KEYS option is used."""
    return () if _keys_option_positions(args) else (_KEY_ARG_INDEX,)


def _keys_option_positions(args: Sequence[bytes]) -> Sequence[int]:
    """Return the positions of the keys after KEYS, which requires an empty key argument."""
    if args[_KEY_ARG_INDEX]:
        return ()
    index = _FIRST_OPTION_INDEX
    while index < len(args):
        option = args[index].upper()
        if option == b"KEYS":
            return range(index + 1, len(args))
        index += 1 + _AUTH_OPTION_ARG_COUNTS.get(option, 0)
    return ()


@command(
    'MIGRATE host port key|"" destination-db timeout:integer [COPY] '
    "[REPLACE] [AUTH password|AUTH2 (username password)] [KEYS key...]",
    "write",
    (
        with_custom_finder(
            single_key_spec(_KEY_ARG_INDEX, "RW", "ACCESS", "DELETE"), _single_key_position
        ),
        with_custom_finder(
            keyword_key_spec(
                "KEYS", -2, FindRange(-1, 1, 0), "RW", "ACCESS", "DELETE", "INCOMPLETE"
            ),
            _keys_option_positions,
        ),
    ),
    group="generic",
    categories="dangerous",
    traits=(Trait.MIGRATES_KEYS,),
)
@since("2.6.0", "O(N) in the size of the values", tips="nondeterministic_output")
def migrate(session: Session, args: list[bytes], transfers: KeyTransfers) -> bytes:
    """Moves keys to another server atomically."""
    is_copy = False
    replaces = False
    login: tuple[bytes, ...] = ()
    keys = args[_KEY_ARG_INDEX : _KEY_ARG_INDEX + 1]
    index = _FIRST_OPTION_INDEX
    while index < len(args):
        option = args[index].upper()
        index += 1
        if option == b"COPY":
            is_copy = True
        elif option == b"REPLACE":
            replaces = True
        elif option in _AUTH_OPTION_ARG_COUNTS:
            login = tuple(args[index : index + _AUTH_OPTION_ARG_COUNTS[option]])
            index += _AUTH_OPTION_ARG_COUNTS[option]
            if len(login) < _AUTH_OPTION_ARG_COUNTS[option]:
                raise SYNTAX_ERROR
        elif option == b"KEYS":
            if args[_KEY_ARG_INDEX]:
                raise _KEY_AND_KEYS_CONFLICT
            keys = args[index:]
            break
        else:
            raise SYNTAX_ERROR
    timeout_ms = parse_integer(args[5])
    database = parse_integer(args[4])
    if timeout_ms is None or database is None:
        raise NOT_AN_INTEGER
    db = session.db
    present = [key for key in keys if db.get(key) is not None]
    if not present:
        return _NOKEY_REPLY
    transfer = KeyTransfer(
        host=args[1].decode("latin-1"),
        port=_parse_port(args[2]),
        target_db_index=database,
        timeout_ms=timeout_ms if timeout_ms > 0 else _DEFAULT_TIMEOUT_MS,
        keys=present,
        source_db=db,
        is_copy=is_copy,
        replaces_existing=replaces,
        auth_args=login,
    )
    return transfers.start_transfer(session, transfer)


def _parse_port(text: bytes) -> int:
    """Parse a port. As in C, invalid input yields 0, so connecting will fail."""
    port = parse_integer(text)
    return port if port is not None and 0 < port <= 65_535 else 0
