"""The manifest of a multi-part append-only file, and the rules for changing it.

An AOF consists of a base file (a snapshot or commands) and a sequence of incremental files, all in
one directory. The manifest lists the files that belong to it. An obsolete file is marked as history
before it is deleted, so a crash never leaves an unlisted file behind. This module does no I/O.
"""

import zlib
from collections.abc import Callable
from typing import Final

from attrs import define, field, frozen

from ..config.syntax import decode_lossless, encode_lossless, quote_arg, split_args
from ..values.numbers import parse_integer

BASE_FILE_TYPE: Final = "b"
HISTORY_FILE_TYPE: Final = "h"
INCREMENTAL_FILE_TYPE: Final = "i"
#: The longest line that Redis reads.
_LINE_MAX_BYTES: Final = 1024
_MIN_TOKENS_PER_LINE: Final = 6
#: Starts a comment line, which other servers ignore.
_NODE_ID_COMMENT_PREFIX: Final = b"# clustrio-node-id "
_BASE_COMMENT_PREFIX: Final = b"# clustrio-base "
_CHECKSUM_COMMENT_PREFIX: Final = b"# clustrio-crc "


class ManifestError(Exception):
    """The manifest is invalid. The message is intended for the log."""


@frozen
class ManifestEntry:
    """One line of the manifest."""

    name: str
    sequence: int
    file_type: str

    def format_line(self) -> str:
        """Format this entry as a manifest line."""
        is_plain = all(33 <= ord(letter) < 127 and letter not in "\"'\\" for letter in self.name)
        name = self.name if is_plain else quote_arg(self.name)
        return f"file {name} seq {self.sequence} type {self.file_type}\n"


@define(eq=False)
class Manifest:
    """The files of an AOF, in load order."""

    appendfilename: str
    base: ManifestEntry | None = None
    incremental_files: list[ManifestEntry] = field(factory=list)
    history_files: list[ManifestEntry] = field(factory=list)
    base_sequence: int = 0
    incremental_file_sequence: int = 0
    #: The cluster node that created the base. A base of commands can't name it, and the snapshot of
    #: a full sync names the primary.
    base_creator_node_id: bytes | None = None
    #: Identifies the contents of that base, since a backup in its place has a valid checksum too.
    base_fingerprint: bytes | None = None
    #: Whether the file from which this manifest was read is corrupt, or has been edited.
    has_wrong_checksum: bool = False

    @property
    def file_name(self) -> str:
        """The name of the manifest itself."""
        return f"{self.appendfilename}.manifest"

    @property
    def is_empty(self) -> bool:
        """Whether there are no files."""
        return self.base is None and not self.incremental_files

    @property
    def has_only_legacy_file(self) -> bool:
        """Whether the AOF consists only of a single file from before Redis 7."""
        return (
            self.base is not None
            and self.base.name == self.appendfilename
            and not self.incremental_files
        )

    def copy(self) -> Manifest:
        """Return a copy that can be modified, and discarded if saving it fails."""
        return Manifest(
            self.appendfilename,
            self.base,
            list(self.incremental_files),
            list(self.history_files),
            self.base_sequence,
            self.incremental_file_sequence,
            self.base_creator_node_id,
            self.base_fingerprint,
        )

    def files(self) -> list[ManifestEntry]:
        """Return all files to read, in order."""
        return [*([self.base] if self.base is not None else []), *self.incremental_files]

    def encode(self) -> bytes:
        """Serialize the manifest."""
        lines = [*([self.base] if self.base else []), *self.history_files, *self.incremental_files]
        data = encode_lossless("".join(each.format_line() for each in lines))
        if self.base_creator_node_id is None:
            return data
        data += b"%b%b\n" % (_NODE_ID_COMMENT_PREFIX, self.base_creator_node_id)
        if self.base_fingerprint is not None:
            data += b"%b%b\n" % (_BASE_COMMENT_PREFIX, self.base_fingerprint)
        # A single bit distinguishes the type of an incremental file from that of an obsolete one.
        return data + _checksum_comment(data)

    # --- changes --------------------------------------------------------------------------------

    def add_base_file(self, is_snapshot: bool, node_id: bytes | None = None) -> str:
        """Add a new base file and return its name. The old base is marked as history."""
        self.base_creator_node_id = node_id
        self.base_fingerprint = None
        if self.base is not None:
            self.history_files.insert(
                0, ManifestEntry(self.base.name, self.base.sequence, HISTORY_FILE_TYPE)
            )
        self.base_sequence += 1
        name = f"{self.appendfilename}.{self.base_sequence}.base.{'rdb' if is_snapshot else 'aof'}"
        self.base = ManifestEntry(name, self.base_sequence, BASE_FILE_TYPE)
        return name

    def add_incremental_file(self) -> str:
        """Add a new incremental file and return its name."""
        self.incremental_file_sequence += 1
        name = f"{self.appendfilename}.{self.incremental_file_sequence}.incr.aof"
        self.incremental_files.append(
            ManifestEntry(name, self.incremental_file_sequence, INCREMENTAL_FILE_TYPE)
        )
        return name

    def mark_increments_as_history(self, keep: int) -> None:
        """Mark all increments except for the last `keep` as history."""
        count = max(0, len(self.incremental_files) - keep)
        for old in self.incremental_files[:count]:
            self.history_files.insert(0, ManifestEntry(old.name, old.sequence, HISTORY_FILE_TYPE))
        del self.incremental_files[:count]

    def adopt_legacy_file(self) -> None:
        """Use a single-file AOF from before Redis 7 as the base, keeping its name."""
        self.base_sequence = 1
        self.base = ManifestEntry(self.appendfilename, 1, BASE_FILE_TYPE)


def _checksum_comment(data: bytes) -> bytes:
    return b"%b%08x\n" % (_CHECKSUM_COMMENT_PREFIX, zlib.crc32(data))


def decode_manifest_untrusted(
    stem: str, data: bytes, is_file_name: Callable[[str], bool] = bool
) -> Manifest:
    """Parse a manifest. Raise ManifestError if it is invalid.

    `stem` is the value of `appendfilename`. `is_file_name` can reject further names that are
    dangerous on this operating system.
    """
    manifest = Manifest(stem)
    if not data:
        raise ManifestError("Found an empty AOF manifest")
    lines = data.split(b"\n")
    if lines.pop():
        raise ManifestError("The AOF manifest file contains too long line")
    for number, line in enumerate(lines, 1):
        if line.startswith(_NODE_ID_COMMENT_PREFIX):
            manifest.base_creator_node_id = line.removeprefix(_NODE_ID_COMMENT_PREFIX)
        if line.startswith(_BASE_COMMENT_PREFIX):
            manifest.base_fingerprint = line.removeprefix(_BASE_COMMENT_PREFIX)
        if line.startswith(b"#"):
            continue
        if len(line) > _LINE_MAX_BYTES:
            raise ManifestError("The AOF manifest file contains too long line")
        _parse_line(manifest, line, number, is_file_name)
    if (start := data.rfind(_CHECKSUM_COMMENT_PREFIX)) >= 0:
        manifest.has_wrong_checksum = data[start:] != _checksum_comment(data[:start])
    return manifest


def _parse_line(
    manifest: Manifest, line: bytes, number: int, is_file_name: Callable[[str], bool]
) -> None:
    format_error = ManifestError(
        f"Invalid AOF manifest file format, line {number}: {decode_lossless(line)!r}"
    )
    tokens = split_args(decode_lossless(line.strip(b" \t\r\n")))
    if tokens is None or len(tokens) < _MIN_TOKENS_PER_LINE or len(tokens) % 2:
        raise format_error
    fields = {name.lower(): value for name, value in zip(tokens[::2], tokens[1::2], strict=True)}
    name = fields.get("file", "")
    kind = fields.get("type", "")
    sequence = parse_integer(encode_lossless(fields.get("seq", "")))
    if not name or sequence is None or sequence < 1:
        raise format_error
    if "/" in name or name in (".", "..") or not is_file_name(name):
        raise ManifestError("File can't be a path, just a filename")
    entry = ManifestEntry(name, sequence, kind)
    if kind == BASE_FILE_TYPE:
        if manifest.base is not None:
            raise ManifestError("Found duplicate base file information")
        manifest.base = entry
        manifest.base_sequence = sequence
    elif kind == INCREMENTAL_FILE_TYPE:
        if sequence <= manifest.incremental_file_sequence:
            raise ManifestError("Found a non-monotonic sequence number")
        manifest.incremental_files.append(entry)
        manifest.incremental_file_sequence = sequence
    elif kind == HISTORY_FILE_TYPE:
        manifest.history_files.append(entry)
    else:
        raise ManifestError("Unknown AOF file type")
