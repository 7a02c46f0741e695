"""Execute an HTTP request's commands on the nodes that own their keys.

Commands are first sent to the node that received the request, and then follow redirects. A node's
view of its own slots is always accurate, so no state about other nodes is needed.
"""

from collections.abc import Sequence
from typing import Final

import hiredis
from attrs import frozen

from ...slots.address import Address
from ..cluster_client.channel import Command, Reply
from ..cluster_client.cluster_request import parse_redirect
from .conversation import HttpError, Response
from .requests import CommandBackedOperation
from .responses import build_response, commands_for_operation

#: One redirect is enough, unless slots are being migrated.
_REDIRECTS_MAX: Final = 5
_COMMAND_GROUPS_PER_BATCH: Final = 50
_REPLY_BYTES_MAX: Final = 64 * 1024 * 1024


@frozen
class TargetNode:
    """A destination node, with `address` None for this node.

    `needs_asking` is set after an ASK redirect, for slots that the node is importing.
    """

    address: Address | None = None
    needs_asking: bool = False


_LOCAL_NODE: Final = TargetNode()


@frozen
class CommandBatch:
    """Commands to send to one node."""

    target: TargetNode
    commands: Sequence[Command]
    group_indexes: Sequence[int]


class HttpDispatch:
    """Executes one operation, following redirects."""

    def __init__(self, operation: CommandBackedOperation) -> None:
        self._operation = operation
        self._command_groups = commands_for_operation(operation)
        self._replies_by_group: list[Sequence[Reply]] = [()] * len(self._command_groups)
        self._pending_groups: dict[TargetNode, Sequence[int]] = {
            _LOCAL_NODE: range(len(self._command_groups))
        }
        self._redirect_counts = [0] * len(self._command_groups)

    def next_batch(self) -> CommandBatch | None:
        """Return the next commands to send, or None if all have been answered.

        Raise HttpError if the replies are too large.
        """
        if not self._pending_groups:
            return None
        target, waiting = self._pending_groups.popitem()
        groups = waiting[:_COMMAND_GROUPS_PER_BATCH]
        if len(groups) < len(waiting):
            self._pending_groups[target] = waiting[_COMMAND_GROUPS_PER_BATCH:]
        if len(self._command_groups) > 1:
            self._check_total_reply_size()
        commands = [command for group in groups for command in self._command_groups[group]]
        if target.needs_asking:
            commands = [each for command in commands for each in (("ASKING",), command)]
        return CommandBatch(target, commands, groups)

    def _check_total_reply_size(self) -> None:
        size = sum(
            len(each) for answer in self._replies_by_group for each in answer if type(each) is bytes
        )
        if size > _REPLY_BYTES_MAX:
            raise HttpError(
                400, f"the values have more than {_REPLY_BYTES_MAX} bytes", "request fewer keys"
            )

    def on_batch_replies(self, batch: CommandBatch, replies: Sequence[Reply]) -> None:
        """Process the replies to a batch."""
        if batch.target.needs_asking:
            replies = replies[1::2]
        start = 0
        for group in batch.group_indexes:
            end = start + len(self._command_groups[group])
            answer = replies[start:end]
            self._replies_by_group[group] = answer
            start = end
            target = _maybe_redirect_target(answer, batch.target)
            if target is not None and self._redirect_counts[group] < _REDIRECTS_MAX:
                self._redirect_counts[group] += 1
                self._pending_groups[target] = [*self._pending_groups.get(target, ()), group]

    def response(self) -> Response:
        """Return the response once all replies are in. Raise HttpError for an error reply."""
        return build_response(self._operation, self._replies_by_group)


def _maybe_redirect_target(answer: Sequence[Reply], sender: TargetNode) -> TargetNode | None:
    for reply in answer:
        if isinstance(reply, hiredis.ReplyError):
            host = "127.0.0.1" if sender.address is None else sender.address[0]
            redirect = parse_redirect(str(reply), host)
            if redirect is not None:
                return TargetNode(redirect.address, redirect.is_ask)
    return None
