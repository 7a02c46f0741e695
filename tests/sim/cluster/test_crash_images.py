"""Load every image of an AOF that a crash can leave, and images with damaged or edited data.

A simulated server runs a workload, and its files are recorded before each sync. The images that are
generated from those recordings go through the loader and through `clustrio dump`.
"""

import re
from collections.abc import Iterator, Sequence
from functools import partial
from io import BytesIO
from itertools import compress, islice, product
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from clustrio.node.formats.manifest import decode_manifest_untrusted
from clustrio.node.persistence.aof_positions import PositionReader
from clustrio.node.persistence.loading import LoadError
from clustrio.node.runtime.persistence.file_loader import load_aof
from clustrio.node.runtime.system.disk import Disk as ServerDisk
from clustrio.tools.dev.sim.cluster.cluster import Node
from clustrio.tools.dev.sim.cluster.system.disk import Directory, Disk, Inode
from clustrio.tools.dump.aof import AofReport, scan_aof

from ...support.memory_node import MemoryNode
from ...support.raw import encode_command
from .conftest import SimulatedClusterFactory
from .steps import STANDALONE, durable, recover, set_aside_files, stop

SECTOR_BYTES = 512
DIRECTORY = "/data/appendonlydir"
MANIFEST = "appendonly.aof.manifest"
CLOSING_LINE = re.compile(rb"#CRC:\d+:\d+:\w{8}\r\n")

#: The values that one command or transaction pushes to a list.
Write = list[bytes]
#: The writes of each round are followed by enough time for the fsync of `everysec`.
ROUNDS: list[list[Write]] = [
    [[b"a" * 1100, b"b"], [b"c"]],
    [[bytes(1100)], [b"d", b"e" * 600], [b"f"]],
    [[b"g"], [bytes(600), b"h"], [b"i" * 600, bytes(1101), b"j#CRC:7:0:0000abcd\r\n"]],
]
LATER_ROUNDS: list[list[Write]] = [[[b"u" * 1100, b"v"]], [[b"w" * 600], [b"x"]]]

#: CI only loads some of the images, and the nightly tests load all of them.
for_some_and_all_images = pytest.mark.parametrize(
    "stride", [11, pytest.param(1, marks=pytest.mark.nightly)]
)


class Moment(NamedTuple):
    """The files of an AOF at one moment, by name."""

    files: dict[str, bytes]
    synced_sizes: dict[str, int]
    #: The number of values that no crash may lose.
    synced_value_count: int


class Recorder:
    """Writes to a server, and records its AOF before each sync."""

    def __init__(self, simulate: SimulatedClusterFactory, mode: str) -> None:
        if mode == "durable":
            self.cluster = durable(simulate, 1, 0, appendfsync="always")
        elif mode == "cluster":
            self.cluster = simulate.classic(0)
        else:
            self.cluster = simulate(
                formed=False, shards=1, replicas=0, appendfsync=mode, **STANDALONE
            )
            self.cluster.run(0.5)
        (self.node,) = self.cluster.nodes
        self.writes: list[Write] = []
        self.moments: list[Moment] = []
        self._synced_counts: dict[str, int] = {}
        disk: Any = self.node.disk
        disk.sync = partial(self._record_and_sync, disk)

    def write(self, rounds: list[list[Write]]) -> None:
        for writes in rounds:
            for values in writes:
                self._push(values)
            self.cluster.run(1.3)

    def _push(self, values: Write) -> None:
        self.writes.append(values)
        if len(values) == 1:
            self.node.call("RPUSH", "list", *values)
            return
        self.node.call("MULTI")
        for value in values:
            self.node.call("RPUSH", "list", value)
        self.node.call("EXEC")

    def current_files(self) -> dict[str, bytes]:
        disk = self.node.disk
        names = disk.list_directory(DIRECTORY)
        return {name: bytes(disk.read(f"{DIRECTORY}/{name}")) for name in names}

    def _record_and_sync(self, disk: Disk, target: Inode | Directory) -> None:
        files = self.current_files()
        synced_sizes = {}
        for name in filter(is_increment, files):
            inode = disk.lookup(f"{DIRECTORY}/{name}")
            assert isinstance(inode, Inode)
            sizes = [size for _, _, size in inode.unsynced_undo_log]
            synced_sizes[name] = min([*sizes, len(inode.data)])
            synced = files[name][: synced_sizes[name]]
            if not self.node.is_loaded:
                # No client has seen the values of a torn write yet.
                synced = synced[: end_of_last_closing_line(synced)]
            self._synced_counts[name] = synced.count(b"RPUSH")
        moment = Moment(files, synced_sizes, sum(self._synced_counts.values()))
        if moment not in self.moments:
            self.moments.append(moment)
        Disk.sync(disk, target)


def is_increment(name: str) -> bool:
    return name.endswith(".incr.aof")


def end_of_last_closing_line(data: bytes) -> int:
    return max((line.end() for line in CLOSING_LINE.finditer(data)), default=0)


def values_of(writes: Sequence[Write]) -> list[bytes]:
    return [value for values in writes for value in values]


def is_prefix_of_whole_writes(values: list[bytes], writes: list[Write]) -> bool:
    return any(values == values_of(writes[:count]) for count in range(len(writes) + 1))


class Loaded(NamedTuple):
    #: None if the server refused to start.
    values: list[bytes] | None
    is_called_corrupt: bool
    has_copy: bool
    files: dict[str, bytes]


class Loader:
    """Runs the server's loader, on the disk of a node that does nothing else."""

    def __init__(self, host: Node, *, is_durable: bool, **settings: str) -> None:
        self._host = host
        self._is_durable = is_durable
        self._node = MemoryNode(**settings)

    def load(self, files: dict[str, bytes]) -> Loaded:
        disk = Disk(self._host.rng)
        self._host.disk = disk
        disk.link(DIRECTORY, Directory())
        for name, data in files.items():
            inode = Inode()
            inode.data += data
            disk.link(f"{DIRECTORY}/{name}", inode)
        self._host.process.run_in_process(partial(self._run_loader, files[MANIFEST]))
        after = {name: bytes(disk.read(f"{DIRECTORY}/{name}")) for name in files}
        return Loaded(self._values, self._is_corrupt, bool(set_aside_files(self._host)), after)

    def _run_loader(self, encoded_manifest: bytes) -> None:
        node = self._node
        node.call("FLUSHALL")
        node.take_events()
        node.log.lines.clear()
        reader = PositionReader() if self._is_durable else None
        node.machine.persistence.aof_position_reader = reader
        manifest = decode_manifest_untrusted("appendonly.aof", encoded_manifest, bool)
        steps = load_aof(node.machine, manifest, DIRECTORY, ServerDisk())
        self._values: list[bytes] | None = None
        self._is_corrupt = True
        try:
            while True:
                next(steps)
        except StopIteration as end:
            self._is_corrupt = bool(end.value)
            self._values = node.call("LRANGE", "list", 0, -1)
        except LoadError:
            return


def zeroed(data: bytes, start: int, end: int) -> bytes:
    return data[:start] + bytes(len(data[start:end])) + data[end:]


def end_of_sector(offset: int) -> int:
    return offset - offset % SECTOR_BYTES + SECTOR_BYTES


def crash_images(data: bytes, synced_bytes: int) -> Iterator[bytes]:
    """Yield the contents that a file can have after a crash."""
    for size in range(synced_bytes, len(data) + 1):
        yield data[:size]
    sector_starts = [synced_bytes, *range(end_of_sector(synced_bytes), len(data), SECTOR_BYTES)]
    line_ends = [line.end() for line in re.compile(b"\r\n").finditer(data, synced_bytes)]
    for size in sorted({*sector_starts, *line_ends, *(end - 1 for end in line_ends)}):
        # The file's length reached the disk, but not all of its data.
        yield data[:size].ljust(len(data), b"\0")
        yield data[:size].ljust(min(end_of_sector(size), len(data)), b"\0")
        # Any subset of the sectors was lost.
        starts = [start for start in sector_starts if start < size]
        for choice in product([False, True], repeat=len(starts)):
            image = data[:size]
            for start in compress(starts, choice):
                image = zeroed(image, start, end_of_sector(start))
            yield image
    for line in CLOSING_LINE.finditer(data, synced_bytes):
        # A sector reached the disk between two writes, but not again.
        yield zeroed(data, line.end(), end_of_sector(line.end()))


def all_crash_images(moments: list[Moment]) -> Iterator[tuple[Moment, str, bytes]]:
    for moment in moments:
        for name, synced_bytes in moment.synced_sizes.items():
            for image in dict.fromkeys(crash_images(moment.files[name], synced_bytes)):
                yield moment, name, image


def repaired_by_dump(data: bytes) -> bytes:
    report = AofReport(Path("AOF"), len(data))
    scan_aof(BytesIO(data), report)
    return data[: report.valid_prefix_bytes] if report.problem else data


def assert_all_crashes_are_survived(recorder: Recorder, mode: str, stride: int) -> None:
    loader = Loader(recorder.node, is_durable=mode == "durable")
    strict_loader = Loader(recorder.node, is_durable=False, aof_load_truncated="no")
    images = islice(all_crash_images(recorder.moments), 0, None, stride)
    count = 0
    for count, (moment, name, image) in enumerate(images, 1):
        files = moment.files | {name: image}
        loaded = loader.load(files)
        assert loaded.values is not None, image
        assert not loaded.is_called_corrupt, image
        assert is_prefix_of_whole_writes(loaded.values, recorder.writes), image
        assert len(loaded.values) >= moment.synced_value_count, image
        dropped = image[len(loaded.files[name]) :]
        assert dropped.strip(b"\0") or not loaded.has_copy, image
        if count % 8 == 0:
            assert loader.load(files | {name: repaired_by_dump(image)}).values == loaded.values
            if dropped and mode != "durable":
                assert strict_loader.load(files) == Loaded(None, True, False, files)
    assert count * stride > 2000


for_each_mode = pytest.mark.parametrize("mode", ["always", "everysec", "cluster", "durable"])


@for_some_and_all_images
@for_each_mode
def test_crash_during_writes_and_a_rewrite_keeps_all_synced_writes(
    simulate: SimulatedClusterFactory, mode: str, stride: int
) -> None:
    recorder = Recorder(simulate, mode)
    recorder.write(ROUNDS)
    recorder.node.call("CONFIG", "SET", "rdb-key-save-delay", 500_000)
    recorder.node.call("BGREWRITEAOF")
    recorder.write(LATER_ROUNDS)
    assert recorder.node.has_logged("rewrite finished successfully")
    assert any(len(moment.synced_sizes) == 2 for moment in recorder.moments)
    assert_all_crashes_are_survived(recorder, mode, stride)


@for_some_and_all_images
@pytest.mark.parametrize("mode", ["always", "durable"])
def test_crash_after_a_torn_write_keeps_all_synced_writes(
    simulate: SimulatedClusterFactory, mode: str, stride: int
) -> None:
    recorder = Recorder(simulate, mode)
    recorder.write(ROUNDS)
    node = recorder.node
    node.kill()
    # The second write keeps its command, but loses its closing line.
    (log,) = [data for path, data in node.disk.files.items() if is_increment(path)]
    del log[log.index(b"\nc\r\n") + 4 :]
    node.disk.files.get("/data/nodes.conf.position", bytearray()).clear()
    recorder.moments.clear()
    # A durable member drops a write that has no position.
    del recorder.writes[1 if mode == "durable" else 2 :]
    node.start()
    if mode == "durable":
        recover(recorder.cluster)
    recorder.cluster.run(0.5)
    recorder.cluster.client.disconnect_all()
    recorder.write(LATER_ROUNDS)
    assert_all_crashes_are_survived(recorder, mode, stride)


def damaged_images(data: bytes) -> Iterator[bytes]:
    """Yield the file with a flipped bit or lost sectors. Most bytes of long values are skipped."""
    for offset in range(len(data)):
        is_in_long_value = len({*data[max(offset - 2, 0) : offset + 3]}) == 1
        if not is_in_long_value or offset % 64 == 63:
            yield data[:offset] + bytes([data[offset] ^ 1 << offset % 7]) + data[offset + 1 :]
    for start in range(0, len(data) - 2 * SECTOR_BYTES, SECTOR_BYTES):
        yield zeroed(data, start, start + SECTOR_BYTES)


@for_some_and_all_images
@pytest.mark.parametrize("is_shut_down", [False, True])
@pytest.mark.parametrize("mode", ["everysec", "durable"])
def test_damage_to_synced_data_is_never_silent(
    simulate: SimulatedClusterFactory, mode: str, is_shut_down: bool, stride: int
) -> None:
    recorder = Recorder(simulate, mode)
    recorder.write(ROUNDS)
    if is_shut_down:
        stop(recorder.cluster, recorder.node)
    files = recorder.current_files()
    if is_shut_down:
        recorder.node.start()
    (name,) = filter(is_increment, files)
    loader = Loader(recorder.node, is_durable=mode == "durable")
    for image in islice(damaged_images(files[name]), 0, None, stride):
        loaded = loader.load(files | {name: image})
        if loaded.is_called_corrupt or loaded.values == values_of(recorder.writes):
            continue
        # No line records that the last writes were synced, so the damage looks like a crash.
        assert not is_shut_down, image
        assert loaded.has_copy, image
        assert loaded.values is not None
        assert is_prefix_of_whole_writes(loaded.values, recorder.writes), image
        assert len(loaded.values) >= len(values_of(ROUNDS[0] + ROUNDS[1])), image


def test_edited_aof_is_loaded_as_edited(simulate: SimulatedClusterFactory) -> None:
    recorder = Recorder(simulate, "everysec")
    recorder.write(ROUNDS)
    files = recorder.current_files()
    (name,) = filter(is_increment, files)
    data = files[name]
    values = values_of(recorder.writes)
    loader = Loader(recorder.node, is_durable=False)

    def load(edited: bytes) -> list[bytes] | None:
        return loader.load(files | {name: edited}).values

    for value in values:
        without_value = data.replace(encode_command([b"RPUSH", b"list", value]), b"")
        assert load(without_value) == [each for each in values if each != value]
    for value in (b"new", bytes(2000)):
        assert load(data + encode_command([b"RPUSH", b"list", value])) == [*values, value]
    assert load(re.sub(rb"(?m)^#.*\n", b"", data)) == values
