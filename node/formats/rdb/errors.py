"""Exceptions for corrupt and incomplete snapshots."""


class CorruptSnapshotError(Exception):
    """A snapshot or serialized value is invalid; `offset` is the position of the error in bytes."""

    def __init__(self, offset: int, reason: str, *, is_refused_value: bool = False) -> None:
        super().__init__(f"{reason} (at offset {offset})")
        self.offset = offset
        self.reason = reason
        #: Whether `ReadOptions.skips_unsupported_values` would have avoided this error.
        self.is_unsupported_module_value = is_refused_value


class CorruptDataError(Exception):
    """Invalid data. The caller adds the offset and raises `CorruptSnapshotError`."""


class UnsupportedModuleValueError(CorruptDataError):
    """No extension accepts the value. It is well-formed, so a reader can skip it."""

    #: The offset of the value, if the reader has already moved past it.
    offset: int | None = None


class IncompleteDataError(Exception):
    """The data ends early; `needed_bytes` is the minimum length required."""

    def __init__(self, needed_bytes: int) -> None:
        super().__init__(needed_bytes)
        self.needed_bytes = needed_bytes


class DuplicateKeyError(Exception):
    """A sink was given a key twice."""
