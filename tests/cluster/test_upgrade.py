"""A rolling upgrade and a rollback under load lose no data and cause no error replies.

`make test-upgrade FROM=...` installs an earlier version and passes it as `--earlier-server`.
Without that option, the working tree stands in for both versions, and only one case runs.
"""

import sys
from collections.abc import Mapping
from pathlib import Path

import pytest

from clustrio import LocalCluster
from clustrio.tools.dev.workloads.redis_py import connect
from clustrio.tools.dev.workloads.rolling_restart import (
    DURABLE_OPTIONS,
    NON_DURABLE_OPTIONS,
    rolling_restart,
)

pytestmark = pytest.mark.slow

_SERVER = "clustrio-server"
_CASES = {
    "secret": {**NON_DURABLE_OPTIONS, "appendonly": "yes", "cluster-secret": "0123456789abcdef"},
    "snapshots": NON_DURABLE_OPTIONS,
    "durable": DURABLE_OPTIONS,
}
#: Long enough to be compressed.
_TEXT = "".join(f"word{number % 17}," for number in range(200))
#: A command that writes a value, and a command that reads it.
_VALUES = (
    (f"SET KEY {_TEXT} EX 86400", "GET KEY"),
    (f"RPUSH KEY 1 {_TEXT}", "LRANGE KEY 0 -1"),
    (f"HSETEX KEY EX 86400 FIELDS 1 field {_TEXT}", "HPEXPIRETIME KEY FIELDS 1 field"),
    ("SADD KEY a b 3", "SMISMEMBER KEY a b 3 4"),
    ("ZADD KEY 1.5 a 2 b", "ZRANGE KEY 0 -1 WITHSCORES"),
    (f"XADD KEY * field {_TEXT}", "XRANGE KEY - +"),
    ('JSON.SET KEY $ {"a":[1,2.5,null]}', "JSON.GET KEY"),
    ("BF.ADD KEY item", "BF.EXISTS KEY item"),
    ("TS.ADD KEY 1000 2.5", "TS.GET KEY"),
)


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    names = list(_CASES) if metafunc.config.option.earlier_server else ["secret"]
    metafunc.parametrize("options", [_CASES[name] for name in names], ids=names)


@pytest.mark.nightly
def test_rolling_upgrade_and_rollback_lose_no_data(
    options: Mapping[str, str], pytestconfig: pytest.Config, tmp_path: Path
) -> None:
    current = Path(sys.executable).with_name(_SERVER)
    earlier = tmp_path / _SERVER
    earlier.symlink_to(Path(pytestconfig.option.earlier_server or current).absolute())
    servers = [[str(path)] for path in (earlier, current, earlier)]
    expected: dict[tuple[str, ...], object] = {}

    def inspect(cluster: LocalCluster, index: int) -> None:
        """Check the values that previous versions wrote, and write more."""
        for node in cluster.nodes:
            arguments = Path(f"/proc/{node.pid}/cmdline").read_text().split("\0")
            assert {*servers[index], *(f"--{name}" for name in options)} <= {*arguments}
        with connect(cluster.nodes[0].port) as client:
            assert {read: client.execute_command(*read) for read in expected} == expected
            for number, lines in enumerate(_VALUES):
                write, read = (line.replace("KEY", f"{index}:{number}").split() for line in lines)
                client.execute_command(*write)
                expected[tuple(read)] = client.execute_command(*read)

    result = rolling_restart(
        {**options, "repl-diskless-sync-delay": "0", "set-proc-title": "no"},
        downtime_s=0,
        pause_s=0.02,
        servers=servers,
        inspect=inspect,
    )
    print(result)
    assert (result.lost, result.errors) == (0, {})
    assert result.writes > 100
