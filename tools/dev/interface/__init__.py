"""Lists Clustrio's public interface by inspecting the code. See the README in this directory."""

import re
from enum import Enum, auto
from typing import Final, NamedTuple

_EXPERIMENTAL_PATTERN: Final = re.compile(r"\(experimental|is experimental", re.IGNORECASE)
_PRIVATE_PATTERN: Final = re.compile(r"Internal to this package|may change in any release")


class Status(Enum):
    STABLE = auto()
    EXPERIMENTAL = auto()
    PRIVATE = auto()


class Entry(NamedTuple):
    """One item of the interface, which is one line of the snapshot if it is stable."""

    #: The list that it belongs to, such as "python" or "metric".
    kind: str
    name: str
    #: The method, option or field of `name` that this entry describes, if any.
    member: str = ""
    #: Whatever else must not change, such as a signature or a default value.
    detail: str = ""
    status: Status = Status.STABLE


def status_of(*descriptions: str | None) -> Status:
    """Return the status that docstrings, comments or help texts declare."""
    text = " ".join(" ".join(filter(None, descriptions)).split())
    if _PRIVATE_PATTERN.search(text):
        return Status.PRIVATE
    return Status.EXPERIMENTAL if _EXPERIMENTAL_PATTERN.search(text) else Status.STABLE
