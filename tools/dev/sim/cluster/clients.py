"""Clients on the simulated network.

A client operation is a generator. It yields the number of seconds to sleep, or a `SocketWait` for a
socket, and `Task` resumes it in virtual time.
"""

from collections.abc import Callable, Generator, Sequence
from typing import Any, Final, NamedTuple, TypeAlias

import hiredis

from clustrio.slots.hashing import key_slot

from .system.files import READABLE, WRITABLE, Pollable
from .system.tcp import Socket
from .system.world import Process

PORT: Final = 6379
_MAX_REDIRECTS: Final = 5
_INCOMPLETE_REPLY: Final = object()


class SocketWait(NamedTuple):
    """Suspends an operation until a socket has an event, or until a timeout."""

    socket: Socket
    mask: int
    timeout_s: float


type SimCoroutine[T] = Generator[float | SocketWait, None, T]
Argument: TypeAlias = str | bytes | int
#: Takes the address of a node and its reply, which isn't an error.
ReplyCallback: TypeAlias = Callable[[str, Any], None]


class NoReplyError(Exception):
    """The connection failed or timed out, so the command may or may not have run.

    Like error replies, this is returned rather than raised.
    """


class Task[T]:
    """Runs an operation in the background."""

    result: T

    def __init__(self, process: Process, operation: SimCoroutine[T]) -> None:
        self._world = process.world
        self._coroutine = operation
        self.is_done = False
        #: Increases with each step, which invalidates the wakeups that are still scheduled.
        self._wakeup_generation = 0
        self._current_socket_wait: SocketWait | None = None
        self._step(0)

    def _step(self, generation: int) -> None:
        if generation != self._wakeup_generation:
            return
        self._wakeup_generation += 1
        if self._current_socket_wait is not None:
            self.on_file_close(self._current_socket_wait.socket)
        try:
            wait = next(self._coroutine)
        except StopIteration as end:
            self.is_done = True
            self.result = end.value
            return
        if isinstance(wait, SocketWait):
            self._current_socket_wait = wait
            wait.socket.watchers.append(self)
            self.on_file_change(wait.socket)
        seconds = wait.timeout_s if isinstance(wait, SocketWait) else wait
        self._world.call_at(self._world.now + seconds, self._step, self._wakeup_generation)

    def on_file_change(self, file: Pollable) -> None:
        if (
            self._current_socket_wait is not None
            and file.pending_event_mask() & self._current_socket_wait.mask
        ):
            self._world.call_at(self._world.now, self._step, self._wakeup_generation)

    def on_file_close(self, file: Pollable) -> None:
        file.watchers.remove(self)
        self._current_socket_wait = None


class Client:
    """A cluster client that runs one command at a time.

    Its methods return error replies and `NoReplyError` as values.
    """

    def __init__(
        self, process: Process, addresses: Callable[[], Sequence[str]], timeout_s: float = 2.0
    ) -> None:
        self._process = process
        self._addresses = addresses
        self.timeout_s = timeout_s
        self._connections: dict[str, Socket] = {}
        #: The address that last served each slot.
        self.slot_owners: dict[int, str] = {}
        #: The address to which the last command was sent.
        self.last_contacted_ip = ""

    def call_node(
        self, ip: str, *arguments: Argument, on_reply_sent: ReplyCallback | None = None
    ) -> SimCoroutine[Any]:
        """Send a command to one node. `on_reply_sent` is called at the moment the node replies."""
        self.last_contacted_ip = ip
        if not self._is_connected(ip):
            self.disconnect(ip)
            connection = Socket(self._process)
            connection.start_connecting((ip, PORT))
            yield SocketWait(connection, WRITABLE, self.timeout_s)
        else:
            connection = self._connections.pop(ip)
        reader = hiredis.Reader(notEnoughData=_INCOMPLETE_REPLY)
        connection.on_peer_send = on_reply_sent and _reply_parser(ip, on_reply_sent)
        try:
            yield from self._send(connection, arguments)
            reply = yield from self._receive(connection, reader)
        except OSError as failure:
            connection.close()
            return NoReplyError(f"{ip}: {failure}")
        finally:
            connection.on_peer_send = None
        if self._connections.setdefault(ip, connection) is not connection:
            connection.close()
        return reply

    def call_on_same_connection(
        self, *arguments: Argument, on_reply_sent: ReplyCallback | None = None
    ) -> SimCoroutine[Any]:
        """Send a command that must use the same connection as the last one, such as WAIT."""
        if not self._is_connected(self.last_contacted_ip):
            return NoReplyError(f"{self.last_contacted_ip}: the node closed the connection")
        return (
            yield from self.call_node(
                self.last_contacted_ip, *arguments, on_reply_sent=on_reply_sent
            )
        )

    def pipeline(
        self, ip: str, commands: Sequence[Sequence[Argument]], replies: list[Any]
    ) -> SimCoroutine[None]:
        """Send commands together on a new connection, and append each reply as it arrives."""
        connection = Socket(self._process)
        reader = hiredis.Reader(notEnoughData=_INCOMPLETE_REPLY)
        connection.start_connecting((ip, PORT))
        yield SocketWait(connection, WRITABLE, self.timeout_s)
        try:
            yield from self._send(connection, *commands)
            for _ in commands:
                replies.append((yield from self._receive(connection, reader)))
        except OSError as failure:
            replies += [NoReplyError(f"{ip}: {failure}")] * (len(commands) - len(replies))
        connection.close()

    def _is_connected(self, ip: str) -> bool:
        # An idle connection is only readable if the node has closed it.
        return ip in self._connections and not self._connections[ip].pending_event_mask() & READABLE

    def disconnect(self, ip: str) -> None:
        """Close the connection to a node, if there is one."""
        if (connection := self._connections.pop(ip, None)) is not None:
            connection.close()

    def disconnect_all(self) -> None:
        """Close all connections. One to a machine that lost power would fail on its next use."""
        for ip in [*self._connections]:
            self.disconnect(ip)

    def _send(self, connection: Socket, *commands: Sequence[Any]) -> SimCoroutine[None]:
        request = b"".join(hiredis.pack_command(tuple(command)) for command in commands)
        while request := request[connection.send(request) :]:
            yield SocketWait(connection, WRITABLE, self.timeout_s)

    def _receive(self, connection: Socket, reader: hiredis.Reader) -> SimCoroutine[Any]:
        while (reply := reader.gets()) is _INCOMPLETE_REPLY:
            yield SocketWait(connection, READABLE, self.timeout_s)
            if not (data := connection.recv(1 << 20)):
                raise ConnectionError("the node closed the connection")
            reader.feed(data)
        return reply

    def call(self, command: str, key: str, *arguments: Argument) -> SimCoroutine[Any]:
        """Send a command to the owner of its key, following redirects."""
        return self.send_following_redirects(
            key, lambda ip: self.call_node(ip, command, key, *arguments)
        )

    def send_following_redirects(
        self, key: str, send: Callable[[str], SimCoroutine[Any]]
    ) -> SimCoroutine[Any]:
        """Call `send` with the address of a key's owner, and again after each MOVED or ASK."""
        slot = key_slot(key.encode())
        is_asking = False
        ip = self.slot_owners.get(slot) or self._process.world.rng.choice(self._addresses())
        for _ in range(_MAX_REDIRECTS):
            reply = (yield from self.call_node(ip, "ASKING")) if is_asking else None
            if not isinstance(reply, Exception):
                reply = yield from send(ip)
            if not isinstance(reply, Exception):
                if not is_asking:
                    self.slot_owners[slot] = ip
                return reply
            code, *details = str(reply).split()
            if code not in ("MOVED", "ASK"):
                break
            ip = details[1].partition(":")[0]
            is_asking = code == "ASK"
        self.slot_owners.pop(slot, None)
        return reply

    def call_with_retries(self, command: str, key: str, *arguments: Argument) -> SimCoroutine[Any]:
        """Like `call`, but retry for about two seconds while the command fails."""
        for _ in range(20):
            reply = yield from self.call(command, key, *arguments)
            if not isinstance(reply, Exception):
                break
            yield 0.1
        return reply


def _reply_parser(ip: str, on_reply_sent: ReplyCallback) -> Callable[[bytes], None]:
    reader = hiredis.Reader(notEnoughData=_INCOMPLETE_REPLY)

    def feed(data: bytes) -> None:
        reader.feed(data)
        if (reply := reader.gets()) is not _INCOMPLETE_REPLY and not isinstance(reply, Exception):
            on_reply_sent(ip, reply)

    return feed
