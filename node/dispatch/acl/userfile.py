"""Parse and write an `aclfile`, which contains one user per line, and parse password files.

If the file contains any error, it's rejected as a whole. All errors are reported together, so that
an operator can fix them in one go. Error messages never contain secrets.
"""

from collections.abc import Callable, Iterable

from ...config.syntax import bytes_from, passwords_in, without_byte_order_mark
from .selectors import RuleError, UnknownNameError, has_blanks
from .users import UnmatchedParenthesisError, User, hash_password, merge_selector_words

_BLANKS = b" \t\r\n"

#: The hashes of the passwords in a password file.
Hashes = tuple[str, ...]


class UserFileError(Exception):
    """An invalid file; `text` lists all errors in one line."""

    def __init__(self, text: bytes) -> None:
        super().__init__(text)
        self.text = text


def write_users(users: Iterable[User]) -> bytes:
    """Format users as the contents of a file."""
    return b"".join(user_line(user) + b"\n" for user in users)


def user_line(user: User) -> bytes:
    """Format a user, for files and ACL LIST."""
    return b"user %b %b" % (user.name, user.describe())


def read_passwords(path: bytes, read: Callable[[bytes], bytes]) -> Hashes:
    """Read a password file. Raise UserFileError if it is unreadable or has no password.

    If the path starts with "-", the file is optional: it may be missing or empty.
    """
    is_optional = path.startswith(b"-")
    try:
        passwords = passwords_in(read(path.removeprefix(b"-")))
    except OSError as failure:
        if is_optional and isinstance(failure, FileNotFoundError):
            return ()
        reason = bytes_from(failure.strerror or str(failure))
        raise UserFileError(b"Error opening password file '%b': %b" % (path, reason)) from None
    if not (passwords or is_optional):
        raise UserFileError(b"The password file '%b' is empty" % path)
    return tuple(map(hash_password, passwords))


def read_users_untrusted(text: bytes, path: bytes, *, opens_channels: bool) -> dict[bytes, User]:
    """Parse the users in a file. Raise UserFileError if the file is invalid."""
    users: dict[bytes, User] = {}
    mistakes: list[bytes] = []
    for number, raw in enumerate(without_byte_order_mark(text).split(b"\n"), start=1):
        line = raw.strip(_BLANKS)
        if line and not line.startswith(b"#"):
            place = b"%b:%d" % (path, number)
            mistakes += _read_line(line.split(b" "), place, number, users, opens_channels)
    if mistakes:
        raise UserFileError(
            b"".join(mistakes) + b"WARNING: ACL errors detected, no change to the previously "
            b"active ACL rules was performed"
        )
    return users


def _read_line(
    words: list[bytes],
    place: bytes,
    number: int,
    users: dict[bytes, User],
    opens_channels: bool,
) -> list[bytes]:
    """Add the user defined by a line to `users`, and return a list of errors."""
    if words[0] != b"user" or len(words) < 2:
        return [b"%b should start with user keyword followed by the username. " % place]
    name = words[1]
    if has_blanks(name):
        return [b"'%b: username '%b' contains invalid characters. " % (place, name)]
    if name in users:
        return [b"WARNING: Duplicate user '%b' found on line %d. " % (name, number)]
    user = users[name] = User(name, opens_channels=opens_channels)
    try:
        rules = merge_selector_words(words[2:])
    except UnmatchedParenthesisError:
        return [b"%b: Unmatched parenthesis in selector definition." % place]
    mistakes: list[bytes] = []
    has_syntax_error = False
    for rule in rules:
        try:
            user.apply_unsettled(rule.strip(b"\t\r\n"))
        except UnknownNameError as failure:
            mistakes.append(
                b"%b: Error in applying operation '%b': %b. " % (place, rule, failure.text.encode())
            )
        except RuleError as failure:
            # Only report the first error, since it may have caused the others. Don't include the
            # rule, because it may contain a password.
            if not has_syntax_error:
                mistakes.append(b"%b: %b. " % (place, failure.text.encode()))
            has_syntax_error = True
    user.settle()
    return mistakes
