"""Hides secrets in requests before the slow log and MONITOR show them.

Redacts the same arguments as Redis: the passwords of AUTH, HELLO and MIGRATE, the users and
rules of ACL, and the values of sensitive directives.
"""

from collections.abc import Callable, Sequence
from typing import Final

REDACTED: Final = b"(redacted)"

#: The options of MIGRATE that precede secrets, and the number of secrets.
_MIGRATE_SECRET_ARG_COUNTS: Final = {b"AUTH": 1, b"AUTH2": 2}
#: The position of MIGRATE's first option.
_MIGRATE_FIRST_OPTION_INDEX: Final = 6


def redact_request(
    name: str, args: Sequence[bytes], is_sensitive: Callable[[str], bool]
) -> Sequence[bytes]:
    """Return the request with secrets redacted. `is_sensitive` detects secret directives.

    `name` is the command's `full_name`, which `rename-command` doesn't change.
    """
    finder = _SECRET_FINDERS.get(name.partition("|")[0])
    if finder is None:
        return args
    secret_indexes = finder(args, is_sensitive)
    return [REDACTED if index in secret_indexes else arg for index, arg in enumerate(args)]


def _secret_indexes_in_auth(args: Sequence[bytes], is_sensitive: Callable[[str], bool]) -> set[int]:
    return set(range(1, len(args)))


def _secret_indexes_in_hello(
    args: Sequence[bytes], is_sensitive: Callable[[str], bool]
) -> set[int]:
    indexes: set[int] = set()
    index = 1  # The protocol version may be missing by mistake.
    while index < len(args):
        if args[index].upper() == b"AUTH":
            indexes |= {index + 1, index + 2}
            index += 2
        index += 1
    return indexes


def _secret_indexes_in_migrate(
    args: Sequence[bytes], is_sensitive: Callable[[str], bool]
) -> set[int]:
    indexes: set[int] = set()
    index = _MIGRATE_FIRST_OPTION_INDEX
    while index < len(args):
        if args[index].upper() == b"KEYS":
            break  # The remaining arguments are keys, even if they look like options.
        count = _MIGRATE_SECRET_ARG_COUNTS.get(args[index].upper(), 0)
        indexes |= set(range(index + 1, index + 1 + count))
        index += 1 + count
    return indexes


def _secret_indexes_in_acl(args: Sequence[bytes], is_sensitive: Callable[[str], bool]) -> set[int]:
    if len(args) > 1 and args[1].upper() in (b"SETUSER", b"GETUSER", b"DELUSER"):
        return set(range(2, len(args)))
    return set()


def _secret_indexes_in_config(
    args: Sequence[bytes], is_sensitive: Callable[[str], bool]
) -> set[int]:
    if len(args) < 2 or args[1].upper() != b"SET":
        return set()
    return {
        index + 1 for index in range(2, len(args), 2) if is_sensitive(args[index].decode("latin-1"))
    }


_SECRET_FINDERS: Final = {
    "auth": _secret_indexes_in_auth,
    "hello": _secret_indexes_in_hello,
    "migrate": _secret_indexes_in_migrate,
    "acl": _secret_indexes_in_acl,
    "config": _secret_indexes_in_config,
}
