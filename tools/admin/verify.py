"""Compare cached keys with the database rows they were loaded from.

The file declares the sources, just as it does on the nodes. It runs locally, so the database must
be reachable from this machine. A key is reported as wrong if it still differs on a second check and
wasn't modified in between.
"""

import argparse
import os
import random
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any, Final

from attrs import frozen

from ...node.config import Config, ConfigError
from ...node.config.syntax import represent
from ...node.runtime.extensions.files import load_extensions
from ...node.runtime.extensions.source_worker import Finish, finisher
from ...node.sources.declaring import DECLARED, SourceFunction, find
from .connection import Connection
from .failures import UsageError
from .options import access_of, add_address, non_negative_int, seed_address
from .screen import Report, Screen, count
from .topology import Cluster, require_reachable

_SAMPLE: Final = 10_000
_KEYS_AT_ONCE: Final = 200
_LOADERS: Final = 8
_SHOWN_BYTES: Final = 60
#: Minimum wait before the second check, so that pending writes can reach the database.
_PAUSE_MIN_S: Final = 1.0


@frozen
class Copy:
    """A key with its cached value and its database value. None means that there is no value."""

    node: Connection
    key: bytes
    cached: bytes | None
    row: bytes | None

    @property
    def is_wrong(self) -> bool:
        """Whether the cached value differs from the database. A cache miss is never wrong."""
        return self.cached is not None and self.cached != self.row


def configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("file", help="the Python file that declares the sources")
    add_address(parser)
    parser.add_argument(
        "--sample",
        type=non_negative_int,
        default=_SAMPLE,
        metavar="N",
        help="number of randomly chosen keys to compare, or 0 for all (default: %(default)s)",
    )
    parser.add_argument(
        "--repair", action="store_true", help="invalidate incorrect values with SOURCE FORGET"
    )


def run(options: argparse.Namespace, screen: Screen) -> Report:
    sources = _sources_of(options.file)
    with ExitStack() as stack:
        finish = finisher(stack, sources)
        nodes = _nodes(options, stack)
        total, keys = _choose(nodes, sources, options.sample, screen)
        comparison = _Comparison(sources, finish)
        with screen.progress("comparing", len(keys)) as advance:
            suspects: list[Copy] = []
            for start in range(0, len(keys), _KEYS_AT_ONCE):
                part = keys[start : start + _KEYS_AT_ONCE]
                suspects += [each for each in comparison.look(part) if each.is_wrong]
                advance(len(part), f"{len(suspects)} differ")
        wrong = comparison.confirm(suspects)
        for each in wrong:
            screen.say(
                f"{_shown(each.key)}: {_shown(each.cached)}, but the database has "
                f"{_shown(each.row)}"
            )
            if options.repair:
                each.node.call("SOURCE", "FORGET", each.key)
    left = "invalidated" if options.repair else "wrong"
    screen.say(f"{count(total, 'key')} from sources, {len(keys):,} compared, {len(wrong):,} {left}")
    for reason, number in comparison.failures.items():
        screen.say(f"{count(number, 'row')} could not be loaded: {reason}", "red")
    return Report(
        not comparison.failures and (options.repair or not wrong),
        {
            "keys": total,
            "compared": len(keys),
            "repaired": len(wrong) if options.repair else 0,
            "wrong": [
                {
                    "key": _text(each.key),
                    "node": str(each.node.address),
                    "cached": _text(each.cached),
                    "row": _text(each.row),
                }
                for each in wrong
            ],
            "failures": dict(comparison.failures),
        },
    )


def _sources_of(file: str) -> Sequence[SourceFunction[..., Any]]:
    config = Config()
    try:
        config.load(f"extension {represent(str(file))}")
        load_extensions(config, os.getcwd())
    except ConfigError as failure:
        raise UsageError(str(failure)) from None
    if not DECLARED:
        raise UsageError(f"{file} declares no @source")
    return DECLARED


def _nodes(options: argparse.Namespace, stack: ExitStack) -> Sequence[Connection]:
    """Return connections to all primaries with slots, or to the standalone server."""
    address, access = seed_address(options.address), access_of(options)
    server = stack.enter_context(Connection(address, access))
    if server.info("cluster").get("cluster_enabled") != "1":
        return [server]
    primaries = stack.enter_context(Cluster(address, access)).primaries
    owners = [node for node in primaries if node.line.slots]
    require_reachable(owners, "to scan all keys")
    return [node.connection for node in owners]


def _choose(
    nodes: Sequence[Connection],
    sources: Sequence[SourceFunction[..., Any]],
    limit: int,
    screen: Screen,
) -> tuple[int, Sequence[tuple[Connection, bytes]]]:
    """Return the number of keys that belong to a source, and a uniform random sample of them."""
    total, chosen = 0, list[tuple[Connection, bytes]]()
    with screen.progress("looking", sum(node.number("DBSIZE") for node in nodes)) as advance:
        for node in nodes:
            for keys in _scanned(node):
                advance(len(keys), str(node.address))
                for key in keys:
                    if find(sources, key) is None:
                        continue
                    total += 1
                    if not limit or total <= limit:
                        chosen.append((node, key))
                    elif (place := random.randrange(total)) < limit:
                        chosen[place] = node, key
    return total, chosen


def _scanned(node: Connection) -> Iterator[Sequence[bytes]]:
    cursor = b"0"
    while True:
        reply, keys = node.items("SCAN", cursor, "COUNT", _KEYS_AT_ONCE)
        assert isinstance(reply, bytes)
        assert isinstance(keys, list)
        yield [key for key in keys if isinstance(key, bytes)]
        cursor = reply
        if cursor == b"0":
            return


class _Comparison:
    """Compares cached values with database rows."""

    def __init__(self, sources: Sequence[SourceFunction[..., Any]], finish: Finish) -> None:
        self._sources = sources
        self._finish = finish
        #: The number of rows that failed to load, by error message.
        self.failures: dict[str, int] = {}

    def look(self, keys: Sequence[tuple[Connection, bytes]]) -> Sequence[Copy]:
        """Read the cached values, then load the corresponding rows."""
        cached: dict[bytes, bytes | None] = {}
        for node in {node for node, _ in keys}:
            own = [key for each, key in keys if each is node]
            replies = node.replies([("GET", key) for key in own])
            for key, reply in zip(own, replies, strict=True):
                # GET fails for other data types, which can't have been loaded from the database.
                cached[key] = reply if isinstance(reply, bytes) else None
        with ThreadPoolExecutor(_LOADERS) as pool:
            rows = pool.map(self._row_of, cached)
            found = dict(zip(cached, rows, strict=True))
        return [
            Copy(node, key, cached[key], row[0])
            for node, key in keys
            if (row := found[key]) is not None
        ]

    def _row_of(self, key: bytes) -> tuple[bytes | None] | None:
        """Load a key's database value and return it in a tuple, or return None if
        loading failed.
        """
        source = find(self._sources, key)
        assert source is not None
        try:
            arguments = source.arguments_of(key)
            result = None if arguments is None else self._finish(source(**arguments))
            return (None if result is None else source.stored(result)[0],)
        except Exception as failure:
            reason = f"{type(failure).__name__} in {source.__name__}: {failure}".strip()
            self.failures[reason] = self.failures.get(reason, 0) + 1
            return None

    def confirm(self, suspects: Sequence[Copy]) -> Sequence[Copy]:
        """Wait for pending writes to reach the database, then return the keys that still differ."""
        if not suspects:
            return ()
        time.sleep(max(_PAUSE_MIN_S, *(2 * each.behind_ms / 1000 for each in self._sources)))
        before = {each.key: each.cached for each in suspects}
        again = self.look([(each.node, each.key) for each in suspects])
        return [each for each in again if each.is_wrong and each.cached == before[each.key]]


def _text(value: bytes | None) -> str | None:
    return None if value is None else value.decode(errors="backslashreplace")


def _shown(value: bytes | None) -> str:
    text = _text(value)
    if text is None:
        return "(none)"
    return text if len(text) <= _SHOWN_BYTES else f"{text[:_SHOWN_BYTES]}..."
