"""A short request with a huge reply that is never read must not use more memory than the output
buffer limit allows.
"""

from pathlib import Path

import pytest

from ..support.raw import RawClient, encode_command, simple
from ..support.servers import client_of
from .conftest import ServerUnderAttack

pytestmark = pytest.mark.slow

_MEGABYTE = 1 << 20
_COUNT = 400


def _encode(text: str) -> bytes:
    return encode_command(text.encode().split())


def _peak_bytes(node: ServerUnderAttack) -> int:
    status = Path(f"/proc/{node.server.pid}/status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0]) * 1024


@pytest.mark.parametrize(
    "request_",
    [
        _encode("GET long") * _COUNT,
        _encode("MGET" + " long" * _COUNT),
        _encode("MULTI") + _encode("GET long") * _COUNT + _encode("EXEC"),
        _encode("MULTI") + _encode("GETRANGE long 0 -1") * _COUNT + _encode("EXEC"),
        _encode("HMGET hash" + " f" * _COUNT),
        _encode("SORT list BY nosort" + " GET lon*" * _COUNT),
        _encode(f"SRANDMEMBER set -{_COUNT}"),
        _encode("XREAD STREAMS" + " stream" * _COUNT + " 0" * _COUNT),
    ],
    ids=lambda request: request.split()[2].decode(),
)
def test_output_buffer_limit_bounds_memory_of_huge_unread_replies(
    node: ServerUnderAttack, client: RawClient, request_: bytes
) -> None:
    text = "x" * _MEGABYTE
    for command in ("SET long", "HSET hash f", "SADD set", "XADD stream * f"):
        assert client.call(*command.split(), text).type_byte != b"-"
    client.call("RPUSH", "list", "g")
    before = _peak_bytes(node)
    setting = "client-output-buffer-limit"
    assert client.call("CONFIG", "SET", setting, "normal 10mb 0 0") == simple("OK")
    try:
        with client_of(node.server) as greedy:
            greedy.send_raw(request_)
            assert client.call("PING") == simple("PONG")
            assert _peak_bytes(node) - before < 40 * _MEGABYTE
    finally:
        client.call("CONFIG", "SET", setting, "normal 0 0 0")
