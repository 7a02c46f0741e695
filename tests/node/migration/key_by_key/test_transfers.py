"""Tests for MIGRATE without sockets: the commands it sends, the clients it blocks, and the keys
that remain.
"""

from collections.abc import Callable

import pytest

from clustrio.node.dispatch.holds import PauseMode, RequestHolds
from clustrio.node.migration.key_by_key.transfers import KeyTransfer, KeyTransfers, MigrateExchange

from ....support.memory_node import CommandArg, Failure, MemoryNode, is_blocked
from ....support.raw import encode_command


class FakeTransport:
    """A transport that records transfers instead of sending them."""

    def __init__(self, transfers: list[KeyTransfer]) -> None:
        self.start_transfer: Callable[[KeyTransfer], None] = transfers.append
        self.run_blocking: Callable[[KeyTransfer], None] = transfers.append

    def count_connections(self) -> int:
        return 0


class MigrateSourceNode(MemoryNode):
    """A node whose transfers stay pending until the test finishes them."""

    def __init__(self, **settings: str | int) -> None:
        super().__init__(**settings)
        self.transfers: list[KeyTransfer] = []
        self.machine.parts[KeyTransfers].set_transport(FakeTransport(self.transfers))
        for key in ("a", "b", "c"):
            self.call("SET", key, key)
        self.take_batches()

    def begin(self, *keys: CommandArg, options: tuple[CommandArg, ...] = ()) -> KeyTransfer:
        args = ("MIGRATE", "10.0.0.1", 6379, "", 0, 100, *options, "KEYS", *keys)
        assert self.send(args) == []
        self.take_batches()
        return self.transfers[-1]

    def finish(self, transfer: KeyTransfer, *arrived: bytes, failure: str | None = None) -> None:
        transfer.confirmed_keys += arrived
        transfer.error_message = failure
        self.machine.parts[KeyTransfers].finish(transfer)


def test_migrate_deletes_transferred_keys_and_propagates_one_del() -> None:
    node = MigrateSourceNode()
    transfer = node.begin("a", "none", "b", "c")
    assert transfer.keys == [b"a", b"b", b"c"]
    node.finish(transfer, b"a", b"c", failure="IOERR error or timeout reading to target instance")
    assert node.take_pushed() == [Failure("IOERR error or timeout reading to target instance")]
    (batch,) = node.take_batches()
    assert node.call("EXISTS", "a", "b", "c") == 1
    assert [command.args for command in batch.commands] == [(b"DEL", b"a", b"c")]
    assert [(event.name, event.key) for event in batch.events if event.event_class == "g"] == [
        (b"del", b"a"),
        (b"del", b"c"),
    ]


def test_migrate_copy_keeps_source_keys() -> None:
    node = MigrateSourceNode()
    transfer = node.begin("a", options=("COPY",))
    node.finish(transfer, b"a")
    assert node.take_pushed() == ["OK"]
    assert node.take_batches() == []
    assert node.call("GET", "a") == b"a"


def test_migrate_of_missing_key_returns_nokey_without_transfer() -> None:
    node = MigrateSourceNode()
    assert node.call("MIGRATE", "h", 1, "none", 0, 100) == "NOKEY"
    assert not node.transfers
    assert not node.machine.parts[RequestHolds].are_keys_locked


@pytest.mark.parametrize(
    "request_",
    [
        ("GET", "a"),
        ("SET", "a", "1"),
        ("MGET", "c", "a"),
        ("RENAME", "c", "a"),
        ("MOVE", "a", 1),
        ("WATCH", "a"),
        ("FLUSHALL",),
        ("SWAPDB", 0, 1),
        ("DEBUG", "RELOAD"),
        ("SORT", "c", "BY", "*", "GET", "a"),
        ("MIGRATE", "h", 1, "a", 0, 100),
    ],
)
def test_commands_on_key_being_migrated_wait_for_transfer(request_: tuple[CommandArg, ...]) -> None:
    node = MigrateSourceNode()
    transfer = node.begin("a", "b")
    other = node.connect()
    assert other.send(request_, ("PING",)) == []
    assert is_blocked(other)
    node.finish(transfer)
    assert not is_blocked(other)
    unhindered = MigrateSourceNode().send_undecoded(request_, ("PING",))
    assert node.machine.run_backlog(other.session) == unhindered
    assert is_blocked(other) is (request_[0] == "MIGRATE")


def test_migrate_does_not_block_commands_on_other_keys() -> None:
    node = MigrateSourceNode()
    node.begin("a", "b")
    other = node.connect()
    assert other.send(("SET", "c", "1"), ("GET", "c"), ("DBSIZE",), ("PING",)) == [
        "OK",
        b"1",
        3,
        "PONG",
    ]


def test_exec_waits_for_migrate_of_key_used_by_queued_command() -> None:
    node = MigrateSourceNode()
    other = node.connect()
    other.send(("MULTI",), ("SET", "c", "1"), ("SET", "a", "1"))
    transfer = node.begin("a")
    assert other.send(("EXEC",)) == []
    node.finish(transfer, b"a")
    assert node.machine.run_backlog(other.session) == b"*2\r\n+OK\r\n+OK\r\n"


def test_clients_wait_only_for_migrate_of_keys_they_use() -> None:
    node = MigrateSourceNode()
    first = node.begin("a")
    other = node.connect()
    other.send(("MIGRATE", "h", 1, "b", 0, 100))
    second = node.transfers[-1]
    for_a = node.connect()
    for_b = node.connect()
    for_all = node.connect()
    for_a.send(("GET", "a"))
    for_b.send(("GET", "b"))
    for_all.send(("FLUSHDB",))
    node.finish(first, b"a")
    waits = [client.session.current_wait is not None for client in (for_a, for_b, for_all)]
    assert waits == [False, True, True]
    node.finish(second, b"b")
    assert all(client.session.current_wait is None for client in (for_b, for_all))
    assert node.machine.gate.postpone_check is None


def test_finishing_migrate_does_not_release_paused_writers() -> None:
    node = MigrateSourceNode()
    transfer = node.begin("a")
    node.machine.parts[RequestHolds].pause(
        "test", PauseMode.WRITE, node.machine.clock.now_ms + 1000
    )
    writer = node.connect()
    reader = node.connect()
    writer.send(("SET", "c", "1"))
    reader.send(("GET", "a"))
    node.finish(transfer, b"a")
    assert reader.session.current_wait is None
    assert writer.session.current_wait is not None
    node.machine.parts[RequestHolds].resume("test")
    assert writer.session.current_wait is None


def test_migrate_completes_after_its_client_disconnects() -> None:
    node = MigrateSourceNode()
    client = node.connect()
    client.send(("MIGRATE", "h", 1, "a", 0, 100))
    node.machine.clients.disconnect(client.session)
    node.finish(node.transfers[0], b"a")
    assert node.call("EXISTS", "a") == 0


def test_client_unblock_does_not_interrupt_migrate() -> None:
    node = MigrateSourceNode()
    transfer = node.begin("a")
    assert node.connect().call("CLIENT", "UNBLOCK", node.session.id) == 0
    node.finish(transfer, b"a")
    assert node.take_pushed() == ["OK"]


def test_client_that_disconnects_while_waiting_for_migrate_is_not_woken() -> None:
    node = MigrateSourceNode()
    transfer = node.begin("a")
    other = node.connect()
    other.send(("GET", "a"))
    node.machine.clients.disconnect(other.session)
    node.finish(transfer, b"a")
    assert node.machine.clients.sessions_to_process == [node.session]


def test_node_demoted_during_migrate_keeps_its_keys() -> None:
    node = MigrateSourceNode()
    transfer = node.begin("a")
    node.machine.keyspace.set_is_replica(True)
    node.finish(transfer, b"a")
    (reply,) = node.take_pushed()
    assert str(reply).startswith("UNBLOCKED")
    assert node.machine.keyspace.database(0).lookup_no_touch(b"a") == b"a"


def test_migrate_in_transaction_runs_synchronously() -> None:
    node = MigrateSourceNode()

    def carry(transfer: KeyTransfer) -> None:
        transfer.confirmed_keys += transfer.keys

    transport = FakeTransport([])
    transport.run_blocking = carry
    node.machine.parts[KeyTransfers].set_transport(transport)
    replies = node.send(("MULTI",), ("MIGRATE", "h", 1, "a", 0, 100), ("GET", "a"), ("EXEC",))
    assert replies[-1] == ["OK", None]
    (batch,) = node.take_batches()
    assert [command.args for command in batch.commands] == [(b"DEL", b"a")]


def test_blocked_client_is_only_served_once_none_of_its_keys_is_migrating() -> None:
    node = MigrateSourceNode()
    other = node.connect()
    assert other.send(("BLMOVE", "list", "d", "LEFT", "LEFT", 0)) == []
    node.call("RPUSH", "d", 1)
    transfer = node.begin("d")
    node.connect().call("RPUSH", "list", 1)
    assert other.session.current_wait is not None
    node.finish(transfer, b"d")
    node.tick()
    assert other.session.current_wait is None


# --- the conversation


def make_conversation(
    node: MigrateSourceNode, selected: int | None = None, **options: object
) -> MigrateExchange:
    fields: dict[str, object] = {
        "host": "h",
        "port": 1,
        "target_db_index": 3,
        "timeout_ms": 100,
        "keys": [b"a", b"b"],
        "source_db": node.machine.keyspace.database(0),
    }
    transfer = KeyTransfer(**(fields | options))  # type: ignore[arg-type]
    return MigrateExchange(transfer, selected, use_asking=False)


def test_migrate_sends_auth_and_select_before_restore() -> None:
    node = MigrateSourceNode()
    sent = b"".join(
        make_conversation(node, auth_args=(b"user", b"word")).next_chunks(compress=True)
    )
    assert sent.startswith(encode_command([b"AUTH", b"user", b"word"]))
    assert encode_command([b"SELECT", b"3"]) in sent
    again = b"".join(make_conversation(node, 3).next_chunks(compress=True))
    assert again.startswith(b"*4\r\n$7\r\nRESTORE\r\n$1\r\na\r\n$1\r\n0\r\n")


def test_migrate_auth_error_fails_every_key() -> None:
    conversation = make_conversation(MigrateSourceNode(), auth_args=(b"word",))
    list(conversation.next_chunks(compress=True))
    assert conversation.outstanding_replies == 4
    for line in (b"-WRONGPASS no", b"+OK", b"+OK", b"+OK"):
        conversation.on_reply_line(line)
    transfer = conversation._transfer
    assert transfer.error_message == "ERR Target instance replied with error: WRONGPASS no"
    assert transfer.confirmed_keys == []
    assert conversation.outstanding_replies == 0


def test_migrate_reports_first_error_and_records_transferred_keys() -> None:
    conversation = make_conversation(MigrateSourceNode(), 3, keys=[b"a", b"b", b"c"])
    list(conversation.next_chunks(compress=True))
    for line in (b"+OK", b"-BUSYKEY there", b"-OOM full"):
        conversation.on_reply_line(line)
    assert conversation._transfer.confirmed_keys == [b"a"]
    assert (
        conversation._transfer.error_message
        == "ERR Target instance replied with error: BUSYKEY there"
    )


def test_migrate_sends_remaining_ttl_and_skips_expired_keys() -> None:
    node = MigrateSourceNode()
    node.call("PEXPIRE", "a", 5000)
    node.call("PEXPIRE", "b", 10)
    node.advance(1000)
    sent = b"".join(make_conversation(node, 3).next_chunks(compress=True))
    assert b"$1\r\na\r\n$4\r\n4000\r\n" in sent
    assert b"$1\r\nb\r\n" not in sent
