"""The limits of control groups, and the resident size of a real server."""

import platform
from contextlib import closing
from pathlib import Path

import pytest

from clustrio.node.platforms.process import group_limit_under
from clustrio.tools.common.wire import Caller
from clustrio.tools.dev.bench.limit.trial import MB, memory_of

from ...support.servers import start_clustrio
from ...support.waiting import wait_for

_V1 = "4:cpu,memory:/a/b\n1:pids:/c\n0::/\n"


@pytest.mark.parametrize(
    ("groups", "files", "limit"),
    [
        ("", {}, 0),
        ("0::/a/b\n", {"a/b/memory.max": "max\n", "c/memory.max": "1\n"}, 0),
        ("0::/a/b\n", {"a/b/memory.max": "9\n", "a/memory.max": "7\n"}, 7),
        ("0::/\n", {"memory.max": "9\n", "memory.high": "8\n"}, 8),
        (_V1, {"memory/a/b/memory.limit_in_bytes": "9\n", "memory/c/memory.stat": "1\n"}, 9),
        (_V1, {"memory/memory.limit_in_bytes": "6\n"}, 6),
        (_V1, {"memory/memory.stat": "rss 1\nhierarchical_memory_limit 5\n"}, 5),
    ],
)
def test_the_tightest_group_decides(
    tmp_path: Path, groups: str, files: dict[str, str], limit: int
) -> None:
    texts = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in (texts | {"proc/self/cgroup": groups}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert group_limit_under(tmp_path) == limit


@pytest.mark.slow
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc can trim")
def test_a_server_returns_the_holes_in_its_heap() -> None:
    with start_clustrio("--maxmemory", "auto") as server, closing(Caller(server.port)) as client:
        assert "maxmemory:0" not in str(client.call("INFO", "memory"))
        client.call("CMS.INITBYDIM", "first", "2000", "5")
        empty_bytes = memory_of(server.pid)
        # Sketches are on the heap of C, and the few that stay keep it from shrinking.
        keys = [str(number) for number in range(1000)]
        client.send(*(("CMS.INITBYDIM", key, 2000, 5) for key in keys))
        assert all(client.read() == b"OK" for _ in keys)
        assert memory_of(server.pid) > empty_bytes + 30 * MB
        client.call("DEL", *(key for key in keys if not key.endswith("99")))
        wait_for(lambda: memory_of(server.pid) < empty_bytes + 15 * MB)
