"""The `--compress-values` mode, in which the nodes in the test process compress every value.

All keyspaces share a forced codec with a fixed dictionary. After each batch of requests, the node
also packs and compresses what the commands have left raw. Reads still thaw values, so that tests
meet all forms and the changes between them. Servers in other processes aren't affected.
"""

from collections.abc import Callable
from functools import cache, wraps
from random import Random
from time import perf_counter_ns
from typing import Any
from weakref import WeakKeyDictionary

import pytest

from clustrio.node.core import Codec
from clustrio.node.core.store.dictionaries import train
from clustrio.node.data.keyspace import Keyspace
from clustrio.node.dispatch.requests import RequestRunner
from clustrio.node.dispatch.session import Session

#: Enough for all keys of most tests. Larger databases take several passes.
_WORK_BYTES = 4096
_WORDS = ("name", "email", "city", "Berlin", "value", "field", "member", "admin", "true", "2024")


def sample_text(number: int, word_count: int = 40) -> bytes:
    """Return one of many similar strings, which compress well with `sample_dictionary`."""
    rng = Random(number)
    return " ".join([str(number), *rng.choices(_WORDS, k=word_count)]).encode()


@cache
def sample_dictionary(variant: int = 0) -> bytes:
    """Return the content of a dictionary for `sample_text`."""
    content = train([sample_text(1000 * variant + number) for number in range(200)])
    assert content is not None
    return content


def force_compression(codec: Codec) -> Codec:
    """Set up a codec so that it compresses every value that a store can compress."""
    assert codec.set_dictionary(sample_dictionary())
    codec.compresses_everything = True
    codec.decompress_below_used_bytes = 1 << 62
    return codec


class ForcedCompressionPatch:
    """Patches the node's classes until `undo` is called."""

    def __init__(self) -> None:
        self.codec = force_compression(Codec(perf_counter_ns))
        self._running: set[RequestRunner] = set()
        self._positions: WeakKeyDictionary[Keyspace, dict[int, int]] = WeakKeyDictionary()
        self._patch = pytest.MonkeyPatch()
        self.undo = self._patch.undo
        initialize = Keyspace.__init__

        @wraps(initialize)
        def initialize_with_codec(keyspace: Keyspace, *arguments: Any, **options: Any) -> None:
            initialize(keyspace, *arguments, **options)
            keyspace.use_codec(self.codec)

        self._patch.setattr(Keyspace, "__init__", initialize_with_codec)
        for name in ("receive", "run_backlog"):
            self._patch.setattr(
                RequestRunner, name, self._with_compression_pass(getattr(RequestRunner, name))
            )

    def _with_compression_pass(self, run: Callable[..., bytes]) -> Callable[..., bytes]:
        def run_and_compress(runner: RequestRunner, session: Session, *data: bytes) -> bytes:
            if runner in self._running:
                return run(runner, session, *data)
            self._running.add(runner)
            try:
                replies = run(runner, session, *data)
            finally:
                self._running.remove(runner)
            self._compress(session.context.keyspace)
            return replies

        return run_and_compress

    def _compress(self, keyspace: Keyspace) -> None:
        if keyspace.codec is not self.codec:
            return
        unpacked = keyspace.collection_packer._unpacked_keys
        while unpacked:
            (store, key), _ = unpacked.popitem(last=False)
            store.pack_value_inline(key)
        positions = self._positions.setdefault(keyspace, {})
        for database in keyspace.existing_databases():
            position = positions.get(database.index, 0)
            positions[database.index] = database.compress_some(position, _WORK_BYTES, False)
