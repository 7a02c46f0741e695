"""Redirect and retry logic for a single cluster request.

The caller performs each `Send` step and reports the outcome. There is no deadline; enforcing a
timeout is up to the caller.

A `ClusterRequest` is also called an *exchange*. All of its commands must use the same slot, and are
retried together. Give each non-idempotent command its own exchange, with `is_idempotent=False`.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Final

import hiredis
from attrs import frozen

from ...slots.address import Address
from .channel import Command, Reply
from .topology import Topology

#: EXEC prefixes the redirect with EXECABORT.
_REDIRECT_PATTERN: Final = re.compile(r"(?:EXECABORT .*)?(MOVED|ASK) (\d{1,5}) (\S*):(\d{1,5})")
#: Errors to retry on the same node, which is healthy but can't serve the slot right now. UNBLOCKED
#: is sent to a blocked client that received no data before its node became a replica.
_RETRY_SAME_NODE_ERRORS: Final = ("TRYAGAIN", "UNBLOCKED force unblock")
#: Errors to retry on another node, because this one may be partitioned or still starting.
_RETRY_OTHER_NODE_ERRORS: Final = ("CLUSTERDOWN", "LOADING", "MASTERDOWN")
_RETRY_DELAY_MS: Final = 20
#: During a failover, nodes may redirect to each other for a while.
_REDIRECTS_WITHOUT_DELAY_MAX: Final = 5


@frozen
class Redirect:
    """A MOVED redirect, or an ASK redirect that applies to the current request only."""

    slot: int
    address: Address
    is_ask: bool


def parse_redirect(text: str, host: str) -> Redirect | None:
    """Parse a redirect from an error message, or return None.

    `host` is the node that sent the error. It is used if the redirect doesn't specify a host.
    """
    found = _REDIRECT_PATTERN.fullmatch(text)
    if found is None:
        return None
    target_host = found[3] if found[3] not in ("", "?") else host
    return Redirect(int(found[2]), Address(target_host, int(found[4])), found[1] == "ASK")


def is_final_error(text: str) -> bool:
    """Return whether an error is final, rather than a redirect or a reason to retry."""
    return parse_redirect(text, "") is None and not text.startswith(
        (*_RETRY_SAME_NODE_ERRORS, *_RETRY_OTHER_NODE_ERRORS)
    )


@frozen
class Send:
    """A step: wait for `delay_ms`, then send the commands to `address`."""

    address: Address
    commands: Sequence[Command]
    delay_ms: int = 0
    is_asking: bool = False


@frozen
class Done:
    """The final replies, including any errors that a retry wouldn't fix."""

    replies: list[Reply]


@frozen
class ConnectionLost:
    """The connection broke, and the request may or may not have been executed."""

    address: Address


class ClusterRequest:
    """A group of commands for one slot. `next_step` holds the caller's next action."""

    def __init__(
        self,
        topology: Topology,
        slot: int | None,
        *commands: Command,
        is_idempotent: bool = True,
        retries_only_redirects: bool = False,
    ) -> None:
        """Create an exchange.

        With `retries_only_redirects`, errors such as CLUSTERDOWN are returned instead of retried.
        """
        self._topology = topology
        #: None until a redirect reveals the slot.
        self.slot = slot
        self.retries_only_redirects = retries_only_redirects
        self._commands = commands
        self._is_idempotent = is_idempotent
        self._redirect_count = 0
        #: The node that sent the latest replies.
        self.answered_by: Address | None = None
        self.next_step: Send | Done | ConnectionLost = Send(topology.owner(slot), commands)

    def on_replies(self, replies: list[Reply], *, is_last: bool = False) -> None:
        """Process the replies to all commands. With `is_last`, accept them without retrying."""
        sent = self._current_send_step()
        self.answered_by = sent.address
        if sent.is_asking:
            replies = replies[1:] if self._is_transaction else replies[1::2]
        errors = [str(reply) for reply in replies if isinstance(reply, hiredis.ReplyError)]
        for text in errors if not is_last else ():
            redirect = parse_redirect(text, sent.address[0])
            if redirect is not None:
                self.next_step = self._follow_redirect(redirect)
                return
            if self.retries_only_redirects:
                continue
            if text.startswith(_RETRY_OTHER_NODE_ERRORS):
                self._topology.deprioritize(sent.address)
                self.next_step = Send(
                    self._topology.owner(self.slot), self._commands, _RETRY_DELAY_MS
                )
                return
            if text.startswith(_RETRY_SAME_NODE_ERRORS):
                self.next_step = Send(sent.address, sent.commands, _RETRY_DELAY_MS, sent.is_asking)
                return
        self.next_step = Done(replies)

    def on_connection_failed(self, *, was_sent: bool) -> None:
        """Report that the node was unreachable, or that the connection broke before it replied."""
        sent = self._current_send_step()
        self._topology.deprioritize(sent.address)
        if was_sent and not self._is_idempotent:
            self.next_step = ConnectionLost(sent.address)
        else:
            self.next_step = Send(self._topology.owner(self.slot), self._commands, _RETRY_DELAY_MS)

    def _current_send_step(self) -> Send:
        if not isinstance(self.next_step, Send):
            raise RuntimeError("the exchange has already finished")
        return self.next_step

    def _follow_redirect(self, redirect: Redirect) -> Send:
        self._redirect_count += 1
        self.slot = redirect.slot
        pause_ms = _RETRY_DELAY_MS if self._redirect_count > _REDIRECTS_WITHOUT_DELAY_MAX else 0
        if not redirect.is_ask:
            self._topology.record_moved_redirect(redirect.slot, redirect.address)
            return Send(redirect.address, self._commands, pause_ms)
        asking: list[Command] = [["ASKING"], *self._commands]
        if not self._is_transaction:
            asking = [each for command in self._commands for each in (["ASKING"], command)]
        return Send(redirect.address, asking, pause_ms, is_asking=True)

    @property
    def _is_transaction(self) -> bool:
        """Whether the commands form a transaction, inside which ASKING would be queued."""
        return self._commands[0][0] in ("MULTI", b"MULTI")


def group_by_address(requests: Iterable[ClusterRequest]) -> dict[Address, list[ClusterRequest]]:
    """Group the exchanges that have commands to send by destination, preserving their order."""
    found: dict[Address, list[ClusterRequest]] = {}
    for exchange in requests:
        if isinstance(exchange.next_step, Send):
            found.setdefault(exchange.next_step.address, []).append(exchange)
    return found


def distribute_replies(requests: Sequence[ClusterRequest], replies: list[Reply]) -> None:
    """Distribute the replies to a pipeline among the exchanges that were sent in it.

    An exchange isn't retried if a later one for the same slot has completed, because that would
    reorder them.
    """
    completed_slots = set()
    for exchange in reversed(requests):
        assert isinstance(exchange.next_step, Send)
        count = len(exchange.next_step.commands)
        own_replies = replies[-count:]
        replies = replies[:-count]
        exchange.on_replies(own_replies, is_last=exchange.slot in completed_slots)
        if isinstance(exchange.next_step, Done):
            completed_slots.add(exchange.slot)
