"""Nodes survive a power failure on real XFS and ext4 file systems.

Each test mounts an image on a loop device, which needs root. Shutting the file system down without
a flush then discards everything that a power failure would.
"""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from random import Random
from typing import Final

import pytest
from attrs import frozen

from clustrio.tools.dev.server_process import ServerProcess

from ..support.platforms import IS_LINUX, kill_process, shut_down_file_system
from ..support.raw import RawClient, bulk, encode_command, simple
from ..support.servers import client_of, start_clustrio
from ..support.waiting import wait_for

pytestmark = [pytest.mark.posix, pytest.mark.slow, pytest.mark.nightly]

#: XFS needs at least 300 MB. The image is sparse.
_IMAGE_BYTES: Final = 320 << 20
_ROUNDS: Final = 3
_SHARED_DISK_ROUNDS: Final = 20
_VALUE: Final = b"v" * 1000


@frozen
class FileSystem:
    image: Path
    mount_point: Path

    def mount(self) -> None:
        command = ["mount", "-o", "loop", str(self.image), str(self.mount_point)]
        subprocess.run(command, check=True, capture_output=True)

    def is_mounted(self) -> bool:
        # `Path.is_mount()` returns False once XFS is shut down, because stat() fails.
        return f" {self.mount_point.resolve()} " in Path("/proc/self/mounts").read_text()

    def unmount(self) -> None:
        """Unmount the image, which also releases its loop device."""
        if self.is_mounted():
            # A process that was just killed may still have open files.
            wait_for(lambda: subprocess.call(["umount", str(self.mount_point)]) == 0)

    def start_server(self, *arguments: str, directory: str = ".") -> ServerProcess:
        (self.mount_point / directory).mkdir(exist_ok=True)
        return start_clustrio("--dir", str(self.mount_point / directory), *arguments)

    def lose_power(self, *servers: ServerProcess) -> None:
        """Kill the servers, discard all unsynced data, and mount the file system again."""
        # Otherwise, this would shut down the file system of the temporary directory.
        assert self.mount_point.is_mount()
        with (self.mount_point / "other-program").open("wb", buffering=0) as other:
            # Any program's fsync commits the journal, and with it the server's unsynced renames.
            other.write(b"data")
            os.fsync(other.fileno())
            shut_down_file_system(other.fileno())
        for server in servers:
            # With `appendfsync always`, the disk error makes a server exit at any moment.
            with suppress(ProcessLookupError):
                kill_process(server.pid)
        wait_for(lambda: not any(server.is_running() for server in servers))
        self.unmount()
        self.mount()


@pytest.fixture(params=["xfs", "ext4"])
def file_system(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[FileSystem]:
    mkfs = f"mkfs.{request.param}"
    if not IS_LINUX or os.geteuid() != 0 or shutil.which(mkfs) is None:
        pytest.skip(f"needs Linux, root and {mkfs}")
    created = FileSystem(tmp_path / "image", tmp_path / "mounted")
    created.mount_point.mkdir()
    with created.image.open("wb") as image:
        image.truncate(_IMAGE_BYTES)
    try:
        subprocess.run([mkfs, "-q", str(created.image)], check=True)
        try:
            created.mount()
        except subprocess.CalledProcessError as failure:
            pytest.skip(f"cannot mount {request.param} on a loop device: {failure.stderr.decode()}")
        yield created
    finally:
        created.unmount()
        created.image.unlink()


def test_cluster_node_keeps_its_id_if_power_fails_after_a_snapshot(file_system: FileSystem) -> None:
    node_ids = set()
    for number in range(_ROUNDS):
        server = file_system.start_server("--cluster-enabled", "yes")
        with server, client_of(server) as client:
            node_ids.add(client.call("CLUSTER", "MYID").text)
            if number == 0:
                client.call("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
            wait_for(lambda: client.call("INCR", "rounds").type_byte == b":")
            assert client.call("GET", "rounds") == bulk(str(number + 1))
            assert client.call("SAVE") == simple("OK")
            file_system.lose_power(server)
    assert len(node_ids) == 1


def is_rewriting(client: RawClient) -> bool:
    info = client.call("INFO", "persistence").text
    return b"aof_rewrite_in_progress:1" in info or b"aof_rewrite_scheduled:1" in info


@pytest.mark.parametrize("rewrite", ["none", "started", "finished"])
@pytest.mark.parametrize("appendfsync", ["always", "everysec"])
def test_server_starts_with_every_synced_write_after_power_failure(
    file_system: FileSystem, appendfsync: str, rewrite: str
) -> None:
    options = "--appendonly", "yes", "--appendfsync", appendfsync
    synced: list[bytes] = []
    for number in range(_ROUNDS + 1):
        with file_system.start_server(*options) as server, client_of(server) as client:
            assert [key for key in synced if client.call("GET", key) != bulk(_VALUE)] == []
            keys = [b"%d:%d" % (number, each) for each in range(200)]
            assert {*client.pipeline([(b"SET", key, _VALUE) for key in keys])} == {simple("OK")}
            if appendfsync == "everysec":
                assert client.call("WAITAOF", 1, 0, 0).items[0].number == 1
            synced += keys
            if rewrite != "none":
                assert client.call("BGREWRITEAOF").type_byte == b"+"
            if rewrite == "finished":
                wait_for(lambda: not is_rewriting(client))
            # The power fails while the server is appending these writes.
            client.send_raw(encode_command([b"SET", b"unsynced", _VALUE]) * 500)
            client.read()
            file_system.lose_power(server)


def test_two_servers_on_one_disk_start_with_every_synced_write_after_power_failure(
    file_system: FileSystem, seed: int
) -> None:
    """One server's fsync commits the length of the other's AOF, which may then end in zeros."""
    rng = Random(seed)
    synced: list[bytes] = []
    for number in range(_SHARED_DISK_ROUNDS + 1):
        with ExitStack() as stack:
            servers = [
                stack.enter_context(file_system.start_server("--appendonly", "yes", directory=name))
                for name in ("first", "second")
            ]
            clients = [stack.enter_context(client_of(server)) for server in servers]
            key = b"synced:%d" % number
            for client in clients:
                assert [each for each in synced if client.call("GET", each) != bulk(_VALUE)] == []
                assert client.call("SET", key, _VALUE) == simple("OK")
                assert client.call("WAITAOF", 1, 0, 0).items[0].number == 1
            synced.append(key)
            # Small appends stay in the last block, which is already allocated.
            for client in clients * rng.randint(1, 40):
                assert client.call("SET", "unsynced", b"x" * 100) == simple("OK")
            file_system.lose_power(*servers)
