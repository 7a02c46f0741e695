"""The system's poller and the portable poller behave the same."""

import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from clustrio.node.platforms import polling, sockets
from clustrio.node.platforms.polling import READABLE, WRITABLE, SocketPoller

from ..support.waiting import GENEROUS_TIMEOUT_S

SocketPairFactory = Callable[[], tuple[socket.socket, socket.socket]]


@pytest.fixture
def pair() -> Iterator[SocketPairFactory]:
    with ExitStack() as stack:

        def open_pair() -> tuple[socket.socket, socket.socket]:
            ours, theirs = map(stack.enter_context, sockets.open_pair())
            return ours, theirs

        yield open_pair


@pytest.fixture(params=[polling.Poller, polling.PortablePoller], ids=["system", "portable"])
def poller(request: pytest.FixtureRequest) -> Iterator[SocketPoller]:
    with closing(request.param()) as instance:
        yield instance


async def wait_for_events(poller: SocketPoller, seen: polling.Events, waits: list[None]) -> None:
    """Wait until there are events, as the data plane does."""
    with trio.fail_after(GENEROUS_TIMEOUT_S):
        while not seen:
            waits.append(None)
            await poller.wait()
            seen += poller.poll(0)


def test_poller_reports_only_watched_events(poller: SocketPoller, pair: SocketPairFactory) -> None:
    ours, theirs = pair()
    descriptor = ours.fileno()
    poller.watch(descriptor, writable=False)
    assert poller.poll(0) == poller.poll(0.0001) == poller.poll(0.002) == []
    theirs.send(b"x")
    assert poller.poll(GENEROUS_TIMEOUT_S) == poller.poll(0) == [(descriptor, READABLE)]
    poller.change_watched_events(descriptor, writable=True)
    assert poller.poll(0) == [(descriptor, READABLE | WRITABLE)]
    poller.change_watched_events(descriptor, writable=True, readable=False)
    assert poller.poll(0) == [(descriptor, WRITABLE)]
    poller.change_watched_events(descriptor, writable=False, readable=False)
    assert poller.poll(0) == []
    poller.change_watched_events(descriptor, writable=True)
    poller.forget(descriptor)
    assert poller.poll(0) == []


def test_poller_reports_nothing_for_half_closed_socket_with_no_interest(
    poller: SocketPoller, pair: SocketPairFactory
) -> None:
    ours, theirs = pair()
    theirs.shutdown(socket.SHUT_WR)
    assert ours.recv(1) == b""
    poller.watch(ours.fileno(), writable=False)
    poller.change_watched_events(ours.fileno(), writable=False, readable=False)
    assert poller.poll(0) == []


@pytest.mark.parametrize("was_empty", [False, True])
async def test_poller_wait_wakes_for_socket_added_during_wait(
    poller: SocketPoller, pair: SocketPairFactory, was_empty: bool
) -> None:
    seen: polling.Events = []
    if not was_empty:
        poller.watch(pair()[0].fileno(), writable=False)
    ours, theirs = pair()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait_for_events, poller, seen, [])
        await wait_all_tasks_blocked()
        poller.watch(ours.fileno(), writable=False)
        theirs.send(b"x")
    assert seen == [(ours.fileno(), READABLE)]


async def test_poller_wait_has_no_repeated_spurious_wakeups(
    poller: SocketPoller, pair: SocketPairFactory
) -> None:
    seen = polling.Events()
    waits = list[None]()
    ours = pair()[0]
    other = pair()[0]
    poller.watch(ours.fileno(), writable=False)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait_for_events, poller, seen, waits)
        await wait_all_tasks_blocked()
        poller.watch(other.fileno(), writable=False)
        await wait_all_tasks_blocked(0.02)
        poller.change_watched_events(ours.fileno(), writable=True)
    assert seen == [(ours.fileno(), WRITABLE)]
    assert len(waits) <= 2


async def test_poller_wait_does_not_keep_closed_port_open(poller: SocketPoller) -> None:
    async with trio.open_nursery() as nursery:
        with sockets.listen_tcp("127.0.0.1", 0, 1) as listener:
            port = listener.getsockname()[1]
            poller.watch(listener.fileno(), writable=False)
            nursery.start_soon(poller.wait)
            await wait_all_tasks_blocked(0.02)
            poller.forget(listener.fileno())
        sockets.listen_tcp("127.0.0.1", port, 1).close()
        nursery.cancel_scope.cancel()


async def test_cancelled_poller_wait_leaves_no_events(
    poller: SocketPoller, pair: SocketPairFactory
) -> None:
    poller.watch(pair()[0].fileno(), writable=False)
    for _ in range(50):
        with trio.move_on_after(0):
            await poller.wait()
        assert poller.poll(0) == []


def test_poller_starves_no_socket_when_more_than_1024_are_ready(poller: SocketPoller) -> None:
    """The compiled core only takes the first 1,024 events. `select.select` is limited to 512."""
    if sockets.raise_descriptor_limit(1500) < 1500:
        pytest.skip("the descriptor limit is too low")
    with ExitStack() as stack:
        descriptors = {
            stack.enter_context(sockets.PlaceholderSocket()).fileno() for _ in range(1100)
        }
        for descriptor in descriptors:
            poller.watch(descriptor, writable=True)
        assert {each for _ in range(2) for each, _ in poller.poll(0)[:1024]} == descriptors


def test_poller_reports_full_socket_as_writable_after_peer_reads(
    poller: SocketPoller, pair: SocketPairFactory
) -> None:
    ours, theirs = pair()
    ours.setblocking(False)
    sent = 0
    with suppress(BlockingIOError):
        while True:
            sent += sockets.write(ours.fileno(), bytes(1 << 16))
    poller.watch(ours.fileno(), writable=True)
    while sent:
        sent -= len(theirs.recv(1 << 20))
    assert poller.poll(GENEROUS_TIMEOUT_S) == [(ours.fileno(), WRITABLE)]
