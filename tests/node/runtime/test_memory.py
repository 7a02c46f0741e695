"""Tests for reading cgroup memory limits, and for the resident memory of a real server."""

import platform
from contextlib import closing
from pathlib import Path

import pytest

from clustrio.node.platforms.process import cgroup_limit_under_fs_root
from clustrio.tools.common.wire import LocalConnection
from clustrio.tools.dev.workloads.memory.trial import MB, anonymous_memory_bytes

from ...support.servers import start_clustrio
from ...support.waiting import wait_for

_CGROUP_V1_MEMBERSHIP = "4:cpu,memory:/a/b\n1:pids:/c\n0::/\n"


@pytest.mark.parametrize(
    ("groups", "files", "limit"),
    [
        ("", {}, 0),
        ("0::/a/b\n", {"a/b/memory.max": "max\n", "c/memory.max": "1\n"}, 0),
        ("0::/a/b\n", {"a/b/memory.max": "9\n", "a/memory.max": "7\n"}, 7),
        ("0::/\n", {"memory.max": "9\n", "memory.high": "8\n"}, 8),
        (
            _CGROUP_V1_MEMBERSHIP,
            {"memory/a/b/memory.limit_in_bytes": "9\n", "memory/c/memory.stat": "1\n"},
            9,
        ),
        (_CGROUP_V1_MEMBERSHIP, {"memory/memory.limit_in_bytes": "6\n"}, 6),
        (_CGROUP_V1_MEMBERSHIP, {"memory/memory.stat": "rss 1\nhierarchical_memory_limit 5\n"}, 5),
    ],
)
def test_lowest_cgroup_memory_limit_in_hierarchy_applies(
    tmp_path: Path, groups: str, files: dict[str, str], limit: int
) -> None:
    texts = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in (texts | {"proc/self/cgroup": groups}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert cgroup_limit_under_fs_root(tmp_path) == limit


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc can trim")
def test_server_returns_fragmented_free_heap_memory_to_os() -> None:
    with (
        start_clustrio("--maxmemory", "auto") as server,
        closing(LocalConnection(server.port)) as client,
    ):
        assert "maxmemory:0" not in str(client.call("INFO", "memory"))
        client.call("CMS.INITBYDIM", "first", "2000", "5")
        empty_bytes = anonymous_memory_bytes(server.pid)
        # Sketches live on the C heap, and the few that remain prevent it from shrinking by itself.
        keys = [str(number) for number in range(1000)]
        client.send(*(("CMS.INITBYDIM", key, 2000, 5) for key in keys))
        assert all(client.read() == b"OK" for _ in keys)
        assert anonymous_memory_bytes(server.pid) > empty_bytes + 30 * MB
        client.call("DEL", *(key for key in keys if not key.endswith("99")))
        wait_for(lambda: anonymous_memory_bytes(server.pid) < empty_bytes + 15 * MB)
