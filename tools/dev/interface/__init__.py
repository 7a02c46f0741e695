"""Lists Clustrio's public interface by inspecting the code. See the README in this directory."""

from typing import NamedTuple


class Entry(NamedTuple):
    """One item of the interface, which is one line of the snapshot if it is Core."""

    #: The type of item, such as "python" or "directive".
    kind: str
    name: str
    #: The method, option or field of `name` that this entry describes, if any.
    member: str = ""
    #: Whatever else must not change, such as a signature or a default value.
    detail: str = ""
    #: The item's description, if its label is written by hand instead of being generated.
    doc: str | None = None

    @property
    def full_name(self) -> str:
        """The name that the snapshot and the table of features use."""
        separator = "." if self.kind in ("python", "object") else " "
        member = f"{separator}{self.member}" if self.member else ""
        return f"{self.kind} {self.name}{member}"
