"""Replays a trace against a real server, whose clocks run at the speed of the trace.

LRU stamps seconds, and LFU decays by minutes, so a replay at full speed would mislead. A small
preloaded library therefore moves the server's clocks ahead.
"""

import mmap
import struct
import subprocess
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final

from clustrio.node.cluster_client.nodes import parse_info_fields
from clustrio.tools.common.wire import CallError, LocalConnection, encode
from clustrio.tools.local.server_process import ServerProcess

from ...workloads.traces import KEY_BYTES, Trace

#: The clock moves in this many steps.
_CLOCK_STEPS_PER_TRACE: Final = 1000
#: One call per request, so that eviction can run in between. Values aren't sent over the network,
#: because client buffers count toward `maxmemory`. Redis may reject a write if eviction sampling
#: finds no key in a sparse table, in which case the value isn't cached.
_GET_OR_SET_SCRIPT: Final = """
if not redis.call('GET', KEYS[1]) then redis.pcall('SET', KEYS[1], string.rep('x', ARGV[1])) end
return 1
"""
_PIPELINE_DEPTH: Final = 1000
_EXPECTED_REPLY: Final = b":1\r\n"


class Replayer(ExitStack):
    """A server with virtual clocks that replays traces sequentially."""

    def __init__(self, command: Sequence[str]) -> None:
        super().__init__()
        directory = Path(self.enter_context(tempfile.TemporaryDirectory()))
        library = directory / "clock.so"
        file = directory / "ahead"
        source = Path(__file__).with_name("clock.c")
        subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
        file.write_bytes(bytes(8))
        self._clock_offset_mmap = self.enter_context(
            mmap.mmap(self.enter_context(file.open("r+b")).fileno(), 8)
        )
        script = 'VIRTUAL_CLOCK="$0/ahead" LD_PRELOAD="$0/clock.so" exec "$@"'
        self._server_command = ("sh", "-c", script, str(directory), *command)

    def replay(self, trace: Trace, policy: str, limit_bytes: int) -> dict[str, str]:
        """Replay a trace and return INFO stats. The limit excludes the server's baseline memory."""
        self._clock_offset_mmap[:] = bytes(8)
        options = ("--maxmemory-policy", policy, "--latency-tracking", "no")
        with (
            ServerProcess(self._server_command, options) as server,
            closing(LocalConnection(server.port, 60)) as caller,
        ):
            empty_bytes = int(_info(caller, "memory")["used_memory"])
            caller.call("CONFIG", "SET", "maxmemory", empty_bytes + limit_bytes)
            digest = caller.call("SCRIPT", "LOAD", _GET_OR_SET_SCRIPT)
            assert isinstance(digest, bytes)
            encoded = [
                encode(["EVALSHA", digest, 1, f"{key:0{KEY_BYTES}}", size])
                for key, size in enumerate(trace.value_sizes)
            ]
            started_s = time.monotonic()
            clock_offset_s = 0.0
            count = len(trace.requested_keys)
            for step in range(_CLOCK_STEPS_PER_TRACE):
                clock_offset_s = max(
                    clock_offset_s,
                    trace.seconds * step / _CLOCK_STEPS_PER_TRACE - time.monotonic() + started_s,
                )
                struct.pack_into("q", self._clock_offset_mmap, 0, int(clock_offset_s * 1e9))
                keys = trace.requested_keys[
                    step * count // _CLOCK_STEPS_PER_TRACE : (step + 1)
                    * count
                    // _CLOCK_STEPS_PER_TRACE
                ]
                for first in range(0, len(keys), _PIPELINE_DEPTH):
                    _send_pipeline(
                        caller, [encoded[key] for key in keys[first : first + _PIPELINE_DEPTH]]
                    )
            return _info(caller, "stats")


def _send_pipeline(caller: LocalConnection, requests: Sequence[bytes]) -> None:
    caller.socket.sendall(b"".join(requests))
    replies = b""
    while len(replies) < len(_EXPECTED_REPLY) * len(requests):
        if not (more := caller.socket.recv(1 << 16)):
            raise ConnectionError("the server has closed the connection")
        replies += more
    if b"-" in replies:
        raise CallError(replies.partition(b"-")[2].partition(b"\r")[0].decode())


def _info(caller: LocalConnection, section: str) -> dict[str, str]:
    reply = caller.call("INFO", section)
    assert isinstance(reply, bytes)
    return parse_info_fields(reply.decode())
