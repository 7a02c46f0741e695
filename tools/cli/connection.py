"""A cluster connection that follows redirects and reports them to the user.

It's connected to one node at a time, and switches to another known node if that one fails. A
transaction moves to the node that serves its first key, and all further keys must be on that node.
"""

import socket
import ssl
import time
from collections.abc import Callable, Sequence
from typing import Final

import hiredis
from attrs import evolve

from ...node.client.channel import Argument, encode
from ...node.client.exchange import Exchange, Send
from ...node.client.replies import ReplyReader, TypedReply
from ...node.client.topology import Topology
from ...slots.address import Address
from ..admin.connection import Access, parse_address
from ..common.interrupts import CHECK_S
from ..common.wire import Wire
from .replies import text_of

#: How long to wait for a replica to replace a failed node.
_FAILOVER_S: Final = 15.0


class CannotConnectError(Exception):
    """No usable connection could be made. The message names the node or the reason."""


class ClusterConnection:
    """Sends commands and reads replies, following redirects."""

    def __init__(
        self,
        address: Address,
        access: Access,
        *,
        protocol: int = 2,
        database: int = 0,
        follows: bool = True,
        say: Callable[[str], None] = lambda text: None,
    ) -> None:
        """`say` is called with messages about redirects and failed nodes."""
        self.address = address
        self.known = [address]
        #: The commands queued since MULTI.
        self.transaction: list[Sequence[bytes]] | None = None
        self._access = access
        self._protocol = protocol
        self._database = database
        self.follows = follows
        self._say = say
        self._wire: Wire | None = None
        self._reader = ReplyReader()

    # --- connections --------------------------------------------------------------------------

    def connect(self) -> None:
        """Connect to the current node or any other known node, or raise CannotConnectError."""
        if self._wire is not None:
            return
        first_failure: OSError | None = None
        for address in [self.address, *(a for a in self.known if a != self.address)]:
            try:
                self._open(address)
            except OSError as failure:
                first_failure = first_failure or failure
                continue
            if address != self.address:
                self._say(f"{self.address} is not responding; connected to {address} instead")
                self.address = address
            return
        why = (first_failure and first_failure.strerror) or str(first_failure)
        raise CannotConnectError(
            f"cannot connect to {self.address}: {why.lower().rstrip('.')}. Start a cluster with "
            "'clustrio up', or specify a node with -h HOST -p PORT"
        )

    def _open(self, address: Address) -> None:
        self._wire = wire = Wire(self._access.open(address))
        self._reader = ReplyReader(receive=lambda: _receive(wire))
        self._greet()
        # Blocking commands may wait indefinitely.
        wire.socket.settimeout(None)

    def _greet(self) -> None:
        hello = [["HELLO", "3"]] if self._protocol == 3 else []
        for words in (*self._access.login(self._database), *hello):
            reply = self._exchange(words)
            if reply.is_error:
                self.close()
                raise CannotConnectError(f"{words[0]} failed: {text_of(reply)}")

    def close(self) -> None:
        """Close the connection; the next command connects again."""
        if self._wire is not None:
            self._wire.close()
        self._wire = self.transaction = None

    def only_to(self, address: Address) -> "ClusterConnection":
        """Return a connection to just one node, with the same user and database."""
        other = ClusterConnection(
            address, self._access, protocol=self._protocol, database=self._database, follows=False
        )
        # READWRITE disables forwarding for this client. Standalone servers reject it, which is
        # fine.
        other.ask("READWRITE")
        return other

    def learn_nodes(self) -> None:
        """Remember the other nodes of the cluster, in case this one fails."""
        reply = self.ask("CLUSTER", "NODES")
        for line in text_of(reply).splitlines() if not reply.is_error else []:
            place = line.split()[1].partition("@")[0]
            if not place.startswith(":") and not place.endswith(":0"):
                self.known.append(parse_address(place))

    # --- commands -----------------------------------------------------------------------------

    def ask(self, *words: str | bytes | int) -> TypedReply:
        """Run a command on the CLI's own behalf, converting its arguments to bytes."""
        return self.call([w if isinstance(w, bytes) else str(w).encode() for w in words])

    def call(self, words: Sequence[bytes]) -> TypedReply:
        """Send a command to the node that serves its key, and return the reply.

        If that node has failed, wait for a replica to take over. Raise CannotConnectError or
        OSError if the command can't be delivered.
        """
        if self._has_lost_node():
            self.close()
        self.connect()
        gives_up_s, lost = time.monotonic() + _FAILOVER_S, None
        exchange = Exchange(Topology([self.address]), None, words, only_redirects=True)
        while isinstance(send := exchange.step, Send):
            time.sleep(send.pause_ms / 1000)
            is_late = time.monotonic() > gives_up_s
            verb = "is moving to" if send.is_asking else "is served by"
            why = f"slot {exchange.slot} {verb}"
            if send.address == self.address or self._follow(send.address, why):
                replies = [self._exchange(command) for command in send.commands]
                stays = not self.follows or bool(self.transaction)
                exchange.answered([*map(_plain, replies)], is_last=stays or is_late)
                continue
            if is_late:
                raise CannotConnectError(
                    f"{send.address} serves slot {exchange.slot} but is not responding, and no "
                    "replica has taken over: see 'clustrio cluster check'"
                )
            if send.address != lost:
                lost = send.address
                self._say(f"{lost} is not responding; waiting for a replica to take over")
            exchange.failed(was_sent=False)
            # Also retry temporary errors, since the other nodes need time to complete the failover.
            exchange.only_redirects = False
        self._remember(words[0].lower(), words, replies[-1])
        return replies[-1]

    def _has_lost_node(self) -> bool:
        """Return whether the node has closed the connection since the last command."""
        if self._wire is None or isinstance(self._wire.socket, ssl.SSLSocket):
            return False
        self._wire.socket.setblocking(False)
        try:
            return not self._wire.socket.recv(1, socket.MSG_PEEK)
        except BlockingIOError:
            return False
        except OSError:
            return True
        finally:
            self._wire.socket.setblocking(True)

    def _follow(self, target: Address, why: str) -> bool:
        """Switch to another node. If it's unreachable, keep the connection and return False.

        An empty transaction is moved to the new connection.
        """
        old = self._wire, self._reader, self.transaction
        try:
            self._open(target)
        except OSError:
            self._wire, self._reader, self.transaction = old
            return False
        if old[0] is not None:
            old[0].close()
        self.address = target
        self._say(f"{why} {target}")
        if old[2] is not None:
            self._exchange([b"MULTI"])
            self.transaction = []
        return True

    def _remember(self, name: bytes, words: Sequence[bytes], reply: TypedReply) -> None:
        """Remember settings that the next connection must restore."""
        if reply.is_error and name != b"exec":
            return
        if name == b"multi":
            self.transaction = []
        elif name in (b"exec", b"discard", b"reset"):
            self.transaction = None
        elif name == b"select":
            self._database = int(words[1])
        elif name == b"hello" and len(words) > 1:
            self._protocol = int(words[1])
        elif name == b"auth":
            *user, password = (word.decode(errors="surrogateescape") for word in words[1:])
            self._access = evolve(self._access, user=user[0] if user else None, password=password)
        elif self.transaction is not None and reply.value == b"QUEUED":
            self.transaction.append(words)

    def _exchange(self, words: Sequence[Argument]) -> TypedReply:
        assert self._wire is not None
        try:
            self._wire.send(words)
            reply = self.read()
            # Push messages may arrive before the reply.
            while reply.kind == b">" and not _is_subscription(words):
                reply = self.read()
        except BrokenPipeError:
            # Callers must not mistake this for a closed standard output.
            self.close()
            raise ConnectionError("the node closed the connection") from None
        except BaseException:
            # After a partial read, the connection is out of sync and can't be reused.
            self.close()
            raise
        return reply

    def read(self) -> TypedReply:
        """Return the next reply or push message. Raise OSError on failure."""
        try:
            while (reply := self._reader.read()).kind == b"|":
                pass
        except hiredis.ProtocolError as failure:
            raise ConnectionError(str(failure)) from None
        return reply


def _receive(wire: Wire) -> bytes:
    """Return the next chunk of bytes. Ctrl-C interrupts the wait, even if it has no timeout."""
    if wire.socket.gettimeout() is not None:
        return wire.receive()
    wire.socket.settimeout(CHECK_S)
    try:
        while True:
            try:
                return wire.receive()
            except TimeoutError as failure:
                # With an error number, the connection itself has timed out.
                if failure.errno is not None:
                    raise
    finally:
        wire.socket.settimeout(None)


def _is_subscription(words: Sequence[Argument]) -> bool:
    return encode(words[:1]).lower().endswith(b"subscribe\r\n")


def _plain(reply: TypedReply) -> hiredis.ReplyError | None:
    """Convert a reply for `Exchange`, which only inspects errors."""
    return hiredis.ReplyError(text_of(reply)) if reply.is_error else None
