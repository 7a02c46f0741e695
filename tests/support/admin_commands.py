"""Helpers that run `clustrio cluster` commands and create clusters to run them on."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, Final

from attrs import frozen

from clustrio.slots.hashing import key_slot
from clustrio.tools.common.wire import LocalConnection
from clustrio.tools.dev.bootstrap import running_node_processes
from clustrio.tools.local.cluster import LocalCluster, without_relay
from clustrio.tools.local.node import Node
from clustrio.tools.local.shape import NO_FAST_FAILOVER

from .forked import run_command

#: The installed console script if it exists, otherwise `python -m`.
_SCRIPT: Final = Path(sys.executable).parent / "clustrio"
CLUSTRIO_COMMAND: Final = (
    (str(_SCRIPT),) if _SCRIPT.exists() else (sys.executable, "-m", "clustrio.tools")
)
CLUSTER_KINDS: Final = ("redis", "clustrio")
#: Covers both servers with fewer clusters to start. In a mixed cluster, two of the three primaries
#: run redis-server.
CLUSTRIO_AND_MIXED_KINDS: Final = ("clustrio", "mixed")


@frozen
class Result:
    """The exit code and output of a command."""

    code: int
    out: str
    err: str

    @property
    def document(self) -> dict[str, Any]:
        """Standard output, parsed as JSON."""
        found: dict[str, Any] = json.loads(self.out)
        return found

    def assert_exit_code(self, code: int = 0) -> Result:
        """Assert that the command exited with this code, and return the result."""
        assert self.code == code, f"exit code {self.code}\n{self.out}\n{self.err}"
        return self


def environment(extra: Mapping[str, str] | None = None) -> dict[str, str]:
    """Return this process's environment without the variables that affect the output."""
    names = ("NO_COLOR", "FORCE_COLOR", "REDISCLI_AUTH", "REDIS_URL")
    kept = {name: value for name, value in os.environ.items() if name not in names}
    return {**kept, "XDG_STATE_HOME": "/nonexistent", **(extra or {})}


def start_admin(*args: object) -> subprocess.Popen[str]:
    """Start the installed `clustrio cluster` command as a process that the test can interrupt."""
    return subprocess.Popen(
        [*CLUSTRIO_COMMAND, "cluster", *map(str, args)],
        env=environment(),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def run_admin(*args: object, extra: Mapping[str, str] | None = None, stdin: str = "") -> Result:
    """Run `clustrio cluster ...` and wait for it to exit."""
    return Result(*run_command(["cluster", *map(str, args)], environment(extra), stdin, 240))


@contextmanager
def unconfigured_nodes(kind: str, count: int) -> Iterator[list[Node]]:
    """Start nodes that haven't joined a cluster."""
    clustrio = count if kind == "clustrio" else 0
    with running_node_processes(clustrio, count - clustrio, formed=False) as nodes:
        yield nodes


def new_cluster(
    kind: str,
    primaries: int = 3,
    replicas: int = 0,
    *,
    is_durable: bool = False,
    node_timeout_ms: int = 1500,
) -> LocalCluster:
    """Return a cluster that hasn't been started.

    A `mixed` one has both Clustrio and Redis nodes.
    """
    others = {"redis": "redis-server", "mixed": "redis-server"}
    others |= {"valkey": "valkey-server", "mixed-valkey": "valkey-server"}
    persistence = {"appendonly": "yes", "appendfsync": "always"} if is_durable else {}
    return without_relay(
        LocalCluster(
            primaries,
            replicas,
            mode="processes",
            server=others.get(kind),
            mix=kind.startswith("mixed"),
            node_timeout_ms=node_timeout_ms,
            seed=1,
            like_redis=False,
            options={**NO_FAST_FAILOVER, **persistence},
        )
    )


def flush_cluster(cluster: LocalCluster) -> LocalCluster:
    """Delete all keys, so that another test can reuse the cluster."""
    for node in cluster.nodes:
        if node.info("replication")["role"] == "master":
            node.call("FLUSHALL")
    return cluster


def write_keys(cluster: LocalCluster, count: int, *, prefix: str = "key") -> dict[str, str]:
    """Write `count` keys, and return them with their values."""
    written = {f"{prefix}:{number}": f"value {number}" for number in range(count)}
    with cluster.client() as client:
        for key, value in written.items():
            client.set(key, value)
    return written


def assert_keys_intact(cluster: LocalCluster, written: Mapping[str, str]) -> None:
    """Assert that every key still has its value and is stored on exactly one primary."""
    with cluster.client() as client:
        assert {key: client.get(key) for key in written} == {
            key: value.encode() for key, value in written.items()
        }
    primaries = [node for node in cluster.nodes if node.info("replication")["role"] == "master"]
    sizes = [node.call("DBSIZE") for node in primaries]
    assert sum(size for size in sizes if isinstance(size, int)) == len(written), sizes


def slot_of(key: str) -> int:
    """Return the hash slot of a `str` key."""
    return key_slot(key.encode())


def call_once(port: int, *args: str | int) -> object:
    """Run one command on a new connection, and return the reply."""
    with closing(LocalConnection(port)) as caller:
        return caller.call(*args)
