"""`clustrio dump`: inspect or verify an RDB or AOF file.

The format is detected from the first bytes. The exit code is 0 if the file is valid, 1 if it's
corrupt or has an unknown format, and 2 for a usage error.
"""

import argparse
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

from attrs import frozen

from ...node.formats.rdb import has_rdb_signature
from ..common.argument_parsing import Parser
from .aof import dump_aof, is_aof
from .options import DumpOptions
from .snapshot import dump_snapshot

EXIT_CORRUPT: Final = 1
_FORMAT_DETECTION_BYTES: Final = 64
_DEFAULT_LARGEST_KEY_COUNT: Final = 10


@frozen
class FileFormat:
    #: Returns whether a file has this format, given its first bytes.
    matches_header: Callable[[bytes], bool]
    #: Shows or checks the file; returns whether it is valid.
    dump: Callable[[DumpOptions], bool]


FORMATS: Final[Mapping[str, FileFormat]] = {
    "rdb": FileFormat(has_rdb_signature, dump_snapshot),
    "aof": FileFormat(is_aof, dump_aof),
}


def make_parser() -> argparse.ArgumentParser:
    parser = Parser(
        prog="clustrio dump",
        description="Inspect or verify an RDB snapshot or an append-only file.",
        epilog="Exit codes: 0 the file is valid, 1 it is corrupt or has an unknown format, "
        "2 usage error.",
    )
    parser.add_argument("file", type=Path, help="RDB file, append-only file or AOF manifest")
    parser.add_argument("--json", action="store_true", help="print the output as JSON")
    parser.add_argument(
        "--check", action="store_true", help="only report whether the file is valid"
    )
    parser.add_argument(
        "--fix", action="store_true", help="truncate a corrupt append-only file to its valid part"
    )
    parser.add_argument("--summary", action="store_true", help="omit the list of keys")
    parser.add_argument(
        "--top",
        type=int,
        default=_DEFAULT_LARGEST_KEY_COUNT,
        metavar="N",
        help="number of largest keys to show (default: %(default)s)",
    )
    return parser


def main(arguments: Sequence[str]) -> int:
    options = make_parser().parse_args(arguments)
    request = DumpOptions(
        path=options.file,
        out=sys.stdout,
        prints_json=options.json,
        only_validates=options.check,
        lists_keys=not options.summary,
        largest_key_count=max(options.top, 0),
        truncates_at_error=options.fix,
    )
    try:
        with request.path.open("rb") as file:
            head = file.read(_FORMAT_DETECTION_BYTES)
        for kind in FORMATS.values():
            if kind.matches_header(head):
                return 0 if kind.dump(request) else EXIT_CORRUPT
    except BrokenPipeError:
        # The reader has closed the pipe.
        sys.stderr.close()
        return 0
    except OSError as failure:
        print(f"clustrio dump: {request.path}: {failure.strerror}", file=sys.stderr)
        return EXIT_CORRUPT
    known = ", ".join(FORMATS)
    print(
        f"clustrio dump: {request.path}: unknown file format (supported: {known})", file=sys.stderr
    )
    return EXIT_CORRUPT
