"""Other servers load the files of a cluster node, which contain its data history."""

from collections.abc import Callable
from pathlib import Path

import pytest

from clustrio.node.formats.aof_reader import AofReader
from clustrio.node.persistence.stored_history import HistoryReader
from clustrio.slots.history import History

from ..support.engines import NEWEST_ENGINES
from ..support.raw import RawClient
from ..support.servers import ServerProcess, client_of, start_clustrio, start_redis
from ..support.waiting import wait_for
from .test_aof import RDB_PREAMBLE_VALUES, digest, wait_for_rewrite

pytestmark = pytest.mark.slow

SERVERS = [
    pytest.param(start_redis, id="redis-server", marks=pytest.mark.redis_server),
    *(
        pytest.param(each.start, id=each.name, marks=pytest.mark.redis_model)
        for each in NEWEST_ENGINES
    ),
]


def write_sample_keys(client: RawClient, tag: str) -> None:
    for line in ("SET {} #WRITES:1", "MULTI", "RPUSH {}:list a b", "LPOP {}:list", "EXEC"):
        reply = client.call(*line.replace("{}", tag).split())
        assert reply.type_byte != b"-", (line, reply)


def read_aof_history(incr_aof: Path) -> History:
    reader = HistoryReader()
    reader.on_aof_entries(AofReader(with_annotations=True).feed(incr_aof.read_bytes()))
    assert not reader.command_bytes_after_record
    return reader.record.history_to_last_write


def shut_down(server: ServerProcess, client: RawClient) -> None:
    """Stop a server cleanly, so that its AOF is complete."""
    client.send("SHUTDOWN", "NOSAVE")
    wait_for(lambda: not server.is_running())


@pytest.mark.parametrize("preamble", RDB_PREAMBLE_VALUES)
@pytest.mark.parametrize("start_other", SERVERS)
def test_redis_and_valkey_load_and_append_to_files_with_data_history(
    start_other: Callable[..., ServerProcess], preamble: str, tmp_path: Path
) -> None:
    directory = ("--dir", str(tmp_path))
    aof = ("--appendonly", "yes")
    options = (*directory, *aof, "--cluster-enabled", "yes", "--aof-use-rdb-preamble", preamble)
    with start_clustrio(*options) as server, client_of(server) as client:
        client.call("CLUSTER", "ADDSLOTSRANGE", 0, 16_383)
        wait_for(lambda: b"cluster_state:ok" in client.call("CLUSTER", "INFO").text)
        write_sample_keys(client, "base")
        client.call("BGREWRITEAOF")
        wait_for_rewrite(client)
        write_sample_keys(client, "incremental")
        assert client.call("SAVE").type_byte == b"+"
        expected = digest(client)
        shut_down(server, client)
    (base,), (incr_aof,) = (tmp_path.glob(f"*/*.{kind}.*") for kind in ("base", "incr"))
    assert b"clustrio-history" in (tmp_path / "dump.rdb").read_bytes()
    assert (b"clustrio-history" if preamble == "yes" else b"\n#HISTORY:") in base.read_bytes()
    assert all(line in incr_aof.read_bytes() for line in (b"#HISTORY:", b"EXEC\r\n#WRITES:"))
    history = read_aof_history(incr_aof)
    assert history

    with start_other(*directory) as server, client_of(server) as client:
        wait_for(lambda: digest(client) == expected)
    with start_other(*directory, *aof) as server, client_of(server) as client:
        wait_for(lambda: digest(client) == expected)
        write_sample_keys(client, "appended")
        expected = digest(client)
        shut_down(server, client)

    with start_clustrio(*options) as server, client_of(server) as client:
        wait_for(lambda: digest(client) == expected)
        shut_down(server, client)
    # The other server's writes are on a branch of their own.
    assert read_aof_history(incr_aof)[:-1] == history
