"""The options of one `clustrio dump` invocation."""

from pathlib import Path
from typing import TextIO

from attrs import frozen


@frozen
class DumpOptions:
    """The file to read, and the output options."""

    path: Path
    out: TextIO
    prints_json: bool
    #: Only check whether the file is valid.
    only_validates: bool
    #: Whether to list all keys, not only totals.
    lists_keys: bool
    #: The number of largest keys to list.
    largest_key_count: int
    #: Truncate an AOF at the first error.
    truncates_at_error: bool = False
