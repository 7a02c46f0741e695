"""The talk of a source with its target: pieces that follow answers within a pass."""

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager

import hiredis
import pytest
import trio
import trio.testing

from clustrio.node.migration.exports import PIECE_BYTES
from clustrio.node.migration.jobs import JobState, Operation, SlotJob
from clustrio.node.platforms import sockets
from clustrio.node.runtime.clients.dataplane import DataPlane
from clustrio.node.runtime.cluster import slot_link
from clustrio.node.runtime.cluster.slot_link import LinkLostError, SlotLink, SlotLinkError

from ...support.platforms import is_readable
from ..harness import MemoryNode

Piece = list[bytes]


def job() -> SlotJob:
    ids = ("a" * 40, "b" * 40, 0, JobState.STREAMING)
    return SlotJob("c" * 40, Operation.EXPORT, [(0, 99)], *ids)


class Source:
    """A source with a plain link; the test plays the target."""

    def __init__(self) -> None:
        self.plane = DataPlane(MemoryNode().machine)
        self.end, self.target = sockets.open_pair()
        self.target.settimeout(30)
        self.reader = hiredis.Reader()
        self.job = job()
        #: What is left to be told, and how it all ended.
        self.pieces: list[Piece] = []
        self.failures: list[Exception] = []
        self.is_done = False
        self.has_ended = trio.Event()
        self.link: SlotLink

    def next_piece(self) -> Piece:
        return self.pieces.pop(0) if self.pieces else []

    async def open(self) -> None:
        stream = trio.SocketStream(trio.socket.from_stdlib_socket(self.end))
        self.link = SlotLink(self.plane, stream, self.job)

    async def send_chunks(self) -> None:
        try:
            await self.link.send_chunks(lambda: self.next_piece())
            self.is_done = True
        except (SlotLinkError, RuntimeError) as failure:
            self.failures.append(failure)
        self.has_ended.set()

    def heard(self) -> Piece:
        """The words of the next piece, as the target gets them."""
        while (request := self.reader.gets()) is False:
            self.reader.feed(self.target.recv(1 << 16))
        assert request[:3] == [b"CLUSTER", b"SYNCSLOTS", b"KEYS"]
        words: Piece = request[3:]
        return words

    def hears_nothing(self) -> bool:
        return not self.reader.has_data() and not is_readable(self.target.fileno())

    def answer(self, line: bytes = b"+OK") -> None:
        self.target.sendall(line + b"\r\n")

    def run_pass(self) -> None:
        self.plane.serve(self.plane.poller.poll(0))


@pytest.fixture
def source() -> Iterator[Source]:
    source = Source()
    yield source
    source.plane.close_all()
    source.end.close()
    source.target.close()


@asynccontextmanager
async def sending(source: Source) -> AsyncIterator[None]:
    """Run what the test does beside the teller, which it finds waiting."""
    await source.open()
    with trio.fail_after(120):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(source.send_chunks)
            await trio.testing.wait_all_tasks_blocked()
            yield
            await trio.testing.wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()
    assert source.plane._readers == {}
    assert source.plane.scheduler.urgent_count == 0


def pieces(count: int) -> list[Piece]:
    return [[b"key%d" % number, b"=", b"value"] for number in range(count)]


async def test_the_answer_to_a_piece_is_met_by_the_next_one_in_the_same_pass(
    source: Source,
) -> None:
    source.pieces = pieces(20)
    async with sending(source):
        for expected in pieces(20):
            assert source.heard() == expected
            assert source.hears_nothing()
            assert source.job.unacknowledged_bytes > 0
            source.answer()
            source.run_pass()
        await trio.testing.wait_all_tasks_blocked()
        assert source.is_done
        assert source.job.unacknowledged_bytes == 0
    assert source.failures == []


async def test_nothing_to_tell(source: Source) -> None:
    async with sending(source):
        assert source.is_done
        assert source.hears_nothing()


async def test_a_kernel_that_takes_no_more_is_waited_for(source: Source) -> None:
    source.pieces = [[b"key%d" % number, b"=", b"%d" % number * 3_000_000] for number in range(3)]
    expected = [*source.pieces]
    async with sending(source):
        for piece in expected:
            assert await trio.to_thread.run_sync(source.heard) == piece
            await trio.testing.wait_all_tasks_blocked()
            source.answer()
            source.run_pass()
        await trio.testing.wait_all_tasks_blocked()
        assert source.is_done


async def test_a_wide_window_is_filled_and_stays_full(source: Source) -> None:
    value = b"x" * PIECE_BYTES
    source.pieces = [[b"key%d" % number, b"=", value] for number in range(12)]
    async with sending(source):
        assert source.heard()[0] == b"key0"
        source.link._window.limit_bytes = 6 * PIECE_BYTES
        source.answer()
        source.run_pass()
        await trio.testing.wait_all_tasks_blocked()
        under_way = source.job.unacknowledged_bytes // PIECE_BYTES
        assert under_way >= 3
        for number in range(1, 12):
            assert source.heard()[0] == b"key%d" % number
            source.answer()
            source.run_pass()
            await trio.testing.wait_all_tasks_blocked()
        assert source.is_done


async def test_what_the_target_refuses_ends_the_telling(source: Source) -> None:
    source.pieces = pieces(3)
    async with sending(source):
        source.heard()
        source.answer(b"-OOM no room")
        source.run_pass()
    assert [str(failure) for failure in source.failures] == ["Target answered: OOM no room"]
    assert len(source.pieces) == 2


async def test_a_target_that_goes_away(source: Source) -> None:
    source.pieces = pieces(3)
    async with sending(source):
        source.heard()
        source.target.close()
        source.run_pass()
    assert [type(failure) for failure in source.failures] == [LinkLostError]


@pytest.mark.posix  # Only a Unix socket fails on the first write after its peer has closed.
async def test_a_target_that_goes_away_unheard(source: Source) -> None:
    source.pieces = pieces(3)
    source.target.close()
    async with sending(source):
        pass
    assert [type(failure) for failure in source.failures] == [LinkLostError]


async def test_a_target_that_never_answers(source: Source, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slot_link, "ANSWER_MAX_S", 0.05)
    source.pieces = pieces(3)
    async with sending(source):
        await source.has_ended.wait()
    assert [str(failure) for failure in source.failures] == ["The target is not responding"]


async def test_clients_do_not_suffer_from_a_piece_that_cannot_be_made(source: Source) -> None:
    source.pieces = pieces(1)
    async with sending(source):
        source.heard()

        def fail() -> Piece:
            raise RuntimeError("a bug")

        source.next_piece = fail  # type: ignore[method-assign]
        source.answer()
        source.run_pass()
    assert [str(failure) for failure in source.failures] == ["a bug"]


async def test_nothing_is_told_for_a_job_that_was_ended(source: Source) -> None:
    source.pieces = pieces(3)
    async with sending(source):
        source.heard()
        source.job.state = JobState.CANCELLED
        source.answer()
        source.run_pass()
        assert source.hears_nothing()
    assert len(source.pieces) == 2


async def test_nothing_is_told_in_the_middle_of_a_command(source: Source) -> None:
    source.pieces = pieces(2)
    async with sending(source):
        source.heard()
        source.answer()
        source.plane.serve_while_busy(source.plane.machine.connect("127.0.0.1:1", ""))
        assert source.hears_nothing()
        source.run_pass()
        assert source.heard() == pieces(2)[1]


async def test_an_encrypted_link_says_the_same_by_awaiting() -> None:
    plane = DataPlane(MemoryNode().machine)
    ours, theirs = trio.testing.memory_stream_pair()
    told = job()
    link = SlotLink(plane, ours, told)
    left = pieces(5)
    heard: list[Piece] = []

    async def serve() -> None:
        reader = hiredis.Reader()
        async for data in theirs:
            reader.feed(bytes(data))
            while (request := reader.gets()) is not False:
                heard.append(request[3:])
                await theirs.send_all(b"+OK\r\n" if request[2] == b"KEYS" else b":7\r\n")

    with trio.fail_after(120):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve)
            await link.send_chunks(lambda: left.pop(0) if left else [])
            assert await link.ask(b"CLUSTER", b"SYNCSLOTS", b"PREPARE") == 7
            await link.close()
    assert heard == [*pieces(5), []]
    assert told.unacknowledged_bytes == plane.scheduler.urgent_count == 0
    plane.close_all()
