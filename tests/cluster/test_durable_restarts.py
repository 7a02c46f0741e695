"""A member of a durable shard that starts with corrupt files, or with the wrong directives."""

import shutil
from pathlib import Path

import pytest

from ..support.raw import bulk, integer
from ..support.servers import ServerProcess, StartError, client_of, start_clustrio
from ..support.waiting import wait_for

pytestmark = pytest.mark.slow

ELEMENT_COUNT = 50


def start_member(directory: Path, durable: str = "yes") -> ServerProcess:
    return start_clustrio(
        "--dir", str(directory),
        "--cluster-enabled", "yes",
        "--cluster-node-timeout", "200",
        "--appendonly", "yes",
        "--cluster-durable", durable,
        "--cluster-require-full-coverage", "no",
    )  # fmt: skip


def replication_info(server: ServerProcess) -> bytes:
    with client_of(server) as client:
        return repr(client.call("INFO", "replication")).encode()


def wait_for_list_length(server: ServerProcess, length: int) -> None:
    with client_of(server) as client:
        wait_for(lambda: client.call("LLEN", "list") == integer(length))


def latest_incr_aof(directory: Path) -> Path:
    return max(directory.glob("appendonlydir/*.incr.aof"))


def truncate_to_half(path: Path) -> None:
    data = path.read_bytes()
    path.write_bytes(data[: len(data) // 2])


def corrupt_file(path: Path) -> None:
    data = path.read_bytes()
    middle = len(data) // 2
    path.write_bytes(data[:middle] + b"x" * 512 + data[middle + 512 :])


@pytest.fixture(scope="module")
def crashed_node_directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The files of the only member of a shard, which was killed right after its last write."""
    running = tmp_path_factory.mktemp("running")
    crashed = tmp_path_factory.mktemp("left")
    with start_member(running) as server, client_of(server) as client:
        client.call("CLUSTER", "ADDSLOTSRANGE", "0", "16383")
        wait_for_list_length(server, 0)
        for number in range(ELEMENT_COUNT):
            assert client.call("RPUSH", "list", "element") == integer(number + 1)
        shutil.copytree(running, crashed, dirs_exist_ok=True)
    return crashed


@pytest.fixture
def directory(crashed_node_directory: Path, tmp_path: Path) -> Path:
    return Path(shutil.copytree(crashed_node_directory, tmp_path / "node"))


@pytest.mark.parametrize("has_position", [True, False])
def test_durable_member_with_repaired_aof_starts_as_incomplete(
    directory: Path, has_position: bool
) -> None:
    """Without the position file, as after a power failure, the failed start must be remembered."""
    if not has_position:
        (directory / "nodes.conf.position").unlink(missing_ok=True)
    corrupt_file(latest_incr_aof(directory))
    with pytest.raises(StartError, match=r"Bad file format|Wrong checksum"):
        start_member(directory)
    truncate_to_half(latest_incr_aof(directory))
    with start_member(directory) as server, client_of(server) as client:
        assert b"durable_incomplete:1" in replication_info(server)
        # No other member has more, so an operator accepts the loss.
        client.call("CLUSTER", "FAILOVER", "TAKEOVER")
        wait_for(lambda: client.call("LINDEX", "list", "0") == bulk(b"element"))


def test_durable_member_with_intact_aof_serves_data_after_failed_start(directory: Path) -> None:
    path = latest_incr_aof(directory)
    path.rename(directory / "elsewhere")
    with pytest.raises(StartError, match="move appendonlydir elsewhere"):
        start_member(directory)
    (directory / "elsewhere").rename(path)
    with start_member(directory) as server:
        wait_for_list_length(server, ELEMENT_COUNT)


def test_durable_member_refuses_to_start_with_gap_between_aof_files(directory: Path) -> None:
    first = latest_incr_aof(directory)
    data = first.read_bytes()
    later = data.index(b"*3\r\n", len(data) // 2)
    first.write_bytes(data[: len(data) // 4].removesuffix(b"\n"))
    first.with_name("appendonly.aof.2.incr.aof").write_bytes(data[later:])
    with first.with_name("appendonly.aof.manifest").open("a") as manifest:
        manifest.write("file appendonly.aof.2.incr.aof seq 2 type i\n")
    with pytest.raises(StartError, match="Unexpected end"):
        start_member(directory)


def test_durable_member_refuses_to_start_without_nodes_conf(directory: Path) -> None:
    (directory / "nodes.conf").unlink()
    for _ in range(2):
        with pytest.raises(StartError, match="The AOF belongs to a member of a durable shard"):
            start_member(directory)
    # This is the last member, so its data is used to form a new shard.
    with start_member(directory, "no") as server, client_of(server) as client:
        wait_for_list_length(server, ELEMENT_COUNT)
        client.call("CONFIG", "SET", "cluster-durable", "yes")
        wait_for(lambda: client.call("RPUSH", "list", "more") == integer(ELEMENT_COUNT + 1))
    with start_member(directory) as server:
        wait_for_list_length(server, ELEMENT_COUNT + 1)


def test_durable_member_refuses_to_start_with_cluster_durable_no(directory: Path) -> None:
    with pytest.raises(StartError, match="so it needs cluster-durable yes"):
        start_member(directory, "no")
    with start_member(directory) as server, client_of(server) as client:
        wait_for_list_length(server, ELEMENT_COUNT)
        client.call("CONFIG", "SET", "cluster-durable", "no")
        wait_for(lambda: b"durable_members" not in replication_info(server))
    with start_member(directory, "no") as server:
        wait_for_list_length(server, ELEMENT_COUNT)


@pytest.mark.parametrize("durable", ["yes", "no"])
def test_durable_member_without_its_files_starts_as_new_node(directory: Path, durable: str) -> None:
    (directory / "nodes.conf").unlink()
    shutil.rmtree(directory / "appendonlydir")
    with start_member(directory, durable) as server, client_of(server) as client:
        client.call("CLUSTER", "ADDSLOTSRANGE", "0", "16383")
        wait_for_list_length(server, 0)
