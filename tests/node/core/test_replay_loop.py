"""The core replays a primary's stream and an AOF exactly like `CommandReplayer.apply`."""

from pathlib import Path
from random import Random

import pytest

from clustrio.node.core import IS_COMPILED
from clustrio.node.data.digest import data_digest
from clustrio.node.dispatch.session import ClientKind
from clustrio.node.formats.aof_reader import AofReader, CommandRun
from clustrio.node.persistence.aof_buffer import AofBuffer
from clustrio.node.persistence.aof_positions import PositionReader
from clustrio.node.persistence.loading import LoadError
from clustrio.node.persistence.replay import CommandReplayer
from clustrio.node.persistence.stored_history import HistoryReader
from clustrio.node.runtime.persistence import file_loader
from clustrio.node.runtime.system.disk import Disk

from ...support.memory_node import node_without_effect_recording
from ...support.raw import encode_command

pytestmark = pytest.mark.skipif(not IS_COMPILED, reason="there is no compiled core")

_COMMANDS = (
    "INCR n", "APPEND s x", "RPUSH l a", "PEXPIREAT n 1", "DEL missing", "SET t v PX 5",
    "INCR s", "SELECT 1", "SELECT 0", "COPY l m REPLACE", "HINCRBY h f 2", "APPEND s #WRITES:1",
)  # fmt: skip


def encode(*lines: str) -> bytes:
    return b"".join(encode_command(line.encode().split()) for line in lines)


class Replica:
    """A node that replays a stream and writes its own AOF."""

    def __init__(self) -> None:
        self.node = node_without_effect_recording()
        self.aof = AofBuffer(self.node.clock)
        self.node.machine.keyspace.effects.add_consumer(self.aof)
        self.replayer = self.node.machine.parts.construct(CommandReplayer, ClientKind.MASTER)


def test_core_only_starts_transaction_once_it_is_complete() -> None:
    replica = Replica()
    data = encode("MULTI", "INCR n", "PEXPIREAT n 9999999999999", "EXEC")
    for size in range(len(data)):
        assert replica.replayer.apply_in_core(data[:size], 0) == 0
    assert replica.replayer.apply_in_core(data, 0) == len(data)
    assert replica.node.call("GET", "n") == b"1"
    assert replica.aof.drain() == [data.replace(encode("MULTI"), encode("MULTI", "SELECT 0"))]


def test_transaction_that_python_finishes_is_propagated_as_a_whole() -> None:
    replica = Replica()
    before, after = encode("SET s x", "MULTI", "INCR n"), encode("INCR n", "EXEC", "INCR n")
    data = before + encode("INCR s") + after
    assert replica.replayer.apply_in_core(data, 0) == len(data)
    assert (replica.node.call("GET", "n"), replica.replayer.failed_count) == (b"3", 1)
    assert replica.aof.drain() == [encode("SELECT 0") + before + after]


def test_annotation_in_stream_of_primary_is_not_skipped() -> None:
    assert Replica().replayer.apply_in_core(b"#TS:1\r\n" + encode("INCR n"), 0) == 0


def test_replay_ignores_name_that_was_given_to_another_command() -> None:
    node = node_without_effect_recording()
    assert node.machine.gate.rename_command(b"INCR", b"") is None
    assert node.machine.gate.rename_command(b"DECR", b"INCR") is None
    replayer = node.machine.parts.construct(CommandReplayer, ClientKind.NORMAL)
    replayer.apply_run(CommandRun([encode("INCR n")]))
    assert node.call("GET", "n") == b"1"


def random_aof(random: Random) -> bytes:
    """Return an AOF with mostly one kind of progress line."""
    forms = [b"", b"#WRITES:%d", *(b"#OFFSET:%b:%%d:0" % (each * 40) for each in (b"1", b"2"))]
    others = [b"#CRC:%d:0", b"#TS:%d", b"#NOTE:%d", b"#HISTORY:a:%d:", b"#WRITES:%dx"]
    usual = random.choice(forms)
    data = b""
    for offset in range(900, 1100, 5):
        lines = random.choices(_COMMANDS, k=random.randrange(4))
        data += encode("MULTI", *lines, "EXEC") if random.random() < 0.3 else encode(*lines)
        for form in [usual] if random.random() < 0.8 else random.choices(forms + others, k=2):
            data += form and form % offset + b"\r\n"
    return data


@pytest.mark.slow
def test_command_runs_do_not_change_loaded_history(seed: int) -> None:
    random = Random(seed)
    loop = node_without_effect_recording().machine.request_loop
    hidden_lines = 0
    for _ in range(300):
        data = random_aof(random)[: random.randrange(3000)]
        results = []
        for reader in AofReader(), AofReader(find_run=loop.find_command_run):
            history = HistoryReader()
            runs = reader.feed(data)
            history.on_aof_entries(reader.last_parsed_entries)
            has_more = bool(history.command_bytes_after_record)
            results.append((history.record, has_more, reader.trailing_annotation))
            hidden_lines += sum(run[0].count(b"#OFFSET") for run in runs)
        assert results[0] == results[1]
    assert hidden_lines


def load(path: Path, data: bytes, is_durable: bool) -> object:
    """Load an AOF, and return the error or the data, and what is left of the file."""
    path.write_bytes(data)
    machine = node_without_effect_recording().machine
    positions = PositionReader()
    machine.persistence.aof_position_reader = positions if is_durable else None
    with path.open("rb") as file:
        try:
            replayer = file_loader._AofReplayer(machine, file, str(path), Disk(), True)
            list(replayer.replay_all(b"", 0))
        except LoadError as failure:
            return "rejected" if is_durable else str(failure)
    shard_state = positions.last_stream_position, positions.shard_records
    return data_digest(machine.keyspace), shard_state, path.read_bytes()


@pytest.mark.slow
@pytest.mark.parametrize("is_durable", [False, True])
def test_core_and_python_load_torn_or_corrupt_aof_identically(
    seed: int, is_durable: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    random = Random(seed)
    for number in range(30):
        data = bytearray(random_aof(random)[: random.randrange(1, 3000)])
        results = []
        if number % 3 == 0:
            data[random.randrange(len(data))] = random.choice(b"\0#*9X\n")
        monkeypatch.setattr(file_loader, "_CHUNK_BYTES", random.choice((50, 700, 9999)))
        for uses_core in (False, True):
            monkeypatch.setattr(file_loader, "IS_COMPILED", uses_core)
            results.append(load(tmp_path / "aof", bytes(data), is_durable))
        assert results[0] == results[1]
