"""Helpers for the differential tests: one real redis-server per test process, and random number
generators.
"""

import math
import random
import socket
import struct
from collections.abc import Iterator

import hiredis
import pytest

from ...support.reference_redis import running_reference_redis

Reply = object


class RedisOracle:
    """A connection to the real server, with pipelining."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._reader = hiredis.Reader()

    def __call__(self, *args: bytes | str | int) -> Reply:
        return self.pipeline([args])[0]

    def pipeline(self, commands: list[tuple[bytes | str | int, ...]]) -> list[Reply]:
        replies: list[Reply] = []
        for start in range(0, len(commands), 200):
            batch = commands[start : start + 200]
            # The type stubs of hiredis declare a command as a tuple with a single element.
            packed = [hiredis.pack_command(args) for args in batch]  # type: ignore[arg-type]
            self._connection.sendall(b"".join(packed))
            expected_count = len(replies) + len(batch)
            while len(replies) < expected_count:
                reply = self._reader.gets()
                if reply is not False:
                    replies.append(str(reply) if isinstance(reply, Exception) else reply)
                    continue
                data = self._connection.recv(1 << 16)
                assert data, "the server hung up"
                self._reader.feed(data)
        return replies


@pytest.fixture(scope="session")
def oracle() -> Iterator[RedisOracle]:
    with running_reference_redis("--save", "") as server:
        yield RedisOracle(server.socket)


EDGE_NUMBERS = (
    b"0x10 0X1.8p3 -0x.8P-1 inf +INF -iNfinity 1e308 1e309 -1e309 1e-400 4.9e-324 2e-324 0e99999 "
    b"0x1p1024 0x1p-1080 0x0p-1080 .5 5. . + 1e 1e+ 0x 0x1p 1_0 nan nan(1) infin 00012 -00 -01 --1"
).split()
EDGE_NUMBERS += [b"", b" ", b" 1", b"\t1", b"1 ", b"1\n", b"1\x00", b"1\x00junk", b"\x00junk"]


def random_double(generator: random.Random) -> float:
    kind = generator.randrange(4)
    if kind == 0:
        return float(generator.randrange(-(10**18), 10**18))
    if kind == 1:
        return generator.randrange(-(10**6), 10**6) / 10.0 ** generator.randrange(12)
    value: float = struct.unpack("<d", generator.randbytes(8))[0]
    return value if math.isfinite(value) else 0.0


def random_number_text(generator: random.Random) -> bytes:
    kind = generator.randrange(5)
    if kind == 0:
        alphabet = [b"0", b"1", b"9", b".", b"e", b"-", b"+", b"x", b"p", b" ", b"_", b"\x00", b"f"]
        return b"".join(generator.choice(alphabet) for _ in range(generator.randrange(7)))
    if kind == 1:
        return b"%d" % generator.randrange(-(10 ** generator.randrange(1, 21)), 10**20)
    if kind == 2:
        digits = generator.randrange(10 ** generator.randrange(1, 25))
        return b"%s%d.%de%d" % (
            generator.choice([b"", b"-", b"+"]),
            digits,
            generator.randrange(10**9),
            generator.randrange(-340, 320),
        )
    if kind == 3:
        return generator.choice(EDGE_NUMBERS)
    return float(random_double(generator)).hex().encode()
