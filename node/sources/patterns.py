"""Key patterns for sources, such as `user:*` or `{shop:*}:price:*`.

A `*` matches one segment of a key: one or more characters other than a colon, a brace, or the
character that follows the `*`. For example, `user:*` matches `user:7` but not `user:7:cart`. This
ensures that there is only one way to split a key.
"""

import re
from collections.abc import Iterable, Sequence


class KeyPattern:
    """A source's key pattern. The constructor raises ValueError if it is ambiguous."""

    def __init__(self, text: str) -> None:
        first, *others = text.split("*")
        if not first or not others:
            raise ValueError(f"{text!r} is not a valid key pattern: use something like user:*")
        if "" in others[:-1]:
            raise ValueError(f"{text!r}: put a separator between the parts")
        self.text = text
        self.regex_source = re.escape(first.encode()) + b"".join(map(_wildcard_regex, others))
        self._regex = re.compile(self.regex_source, re.DOTALL)

    def match_wildcards(self, key: bytes) -> Sequence[bytes] | None:
        """Return the segments matched by the wildcards, or None if the key doesn't match."""
        found = self._regex.fullmatch(key)
        return None if found is None else found.groups()


def _wildcard_regex(literal: str) -> bytes:
    """Return the regex for a wildcard and the literal that follows it."""
    ends = re.escape(b":{}" + literal[:1].encode())
    return b"([^" + ends + b"]+)" + re.escape(literal.encode())


def combine_patterns(patterns: Iterable[KeyPattern]) -> re.Pattern[bytes]:
    """Combine patterns into a single regex that quickly rejects unrelated keys."""
    return re.compile(b"|".join(pattern.regex_source for pattern in patterns) or b"(?!)", re.DOTALL)
