"""Scripted replies: answer the next commands for a key or slot with an error chosen by a test.

The rules are checked before the node's normal routing. Each rule is removed after it has answered a
given number of requests.
"""

import itertools
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from attrs import Factory, define

from ...node.errors import CommandError
from ...slots.hashing import key_slot
from .errors import LocalServerError

if TYPE_CHECKING:
    # Not imported at runtime, because callers that run nodes as processes don't need these.
    from ...node.dispatch.registry import Command
    from ...node.dispatch.session import Session
    from ...node.machine import Machine

_ERROR_MESSAGES: Final = {
    "TRYAGAIN": "TRYAGAIN Multiple keys request during rehashing of slot",
    "CLUSTERDOWN": "CLUSTERDOWN The cluster is down",
    "LOADING": "LOADING Clustrio is loading the dataset in memory",
    "MASTERDOWN": "MASTERDOWN Link with MASTER is down and replica-serve-stale-data is no.",
    "READONLY": "READONLY You can't write against a read only replica.",
}
_rule_ids: Final = itertools.count()


def scripted_error_message(kind: str, slot: int | None, address: str) -> str:
    """Return the error message for `kind`, which is an error code or a complete message."""
    if kind in ("ASK", "MOVED"):
        return f"{kind} {slot or 0} {address}"
    if kind in _ERROR_MESSAGES:
        return _ERROR_MESSAGES[kind]
    if kind.isupper() and " " not in kind:
        # Imported lazily, to avoid loading argparse when a server starts.
        from ..common.argument_parsing import did_you_mean

        # A single uppercase word is probably a misspelled error code, not a message.
        names = ["ASK", "MOVED", *_ERROR_MESSAGES]
        hint = did_you_mean(kind, names)
        raise LocalServerError(
            f"unknown reply {kind!r}.{hint} Use one of {', '.join(names)}, or a full error "
            "text such as 'ERR no'"
        )
    return kind


@define(eq=False)
class ScriptedReply:
    """A rule for choosing a reply."""

    error_text: str
    #: The command name in lowercase, or None to match any command.
    command: str | None
    #: The slot, or None to match any slot.
    slot: int | None
    remaining_count: int
    #: The key, or None to match any key.
    key: bytes | None = None
    #: Identifies the rule, and its copy in the process of a node.
    rule_id: int = Factory(_rule_ids.__next__)

    def matches(self, command: str, keys: Sequence[bytes]) -> bool:
        """Return whether this rule applies to a request."""
        if self.command not in (None, command, command.partition("|")[0]):
            return False
        if self.key is not None:
            return self.key in keys
        if self.slot is not None:
            return self.slot in map(key_slot, keys)
        # Commands without keys must be named, or a client's handshake would use up the rule.
        return bool(keys) or self.command is not None


class ScriptedReplies:
    """The scripted replies of one node."""

    def __init__(self, machine: "Machine") -> None:
        self.rules: list[ScriptedReply] = []
        self._command_gate = machine.gate
        self._original_routing_check, self._original_served_slots = (
            machine.gate.routing_check,
            machine.gate.served_slots,
        )

    def add(self, rule: ScriptedReply) -> None:
        """Add a rule. If several rules match a request, the oldest wins."""
        self.rules.append(rule)
        self._command_gate.set_routing_check(self._intercept_command, None)
        self._command_gate.require_gate_for_all_clients("script", True)

    def discard(self, rule: ScriptedReply) -> None:
        """Remove a rule, unless it has already been used up."""
        self.rules = [each for each in self.rules if each.rule_id != rule.rule_id]
        if not self.rules:
            self.clear()

    def clear(self) -> None:
        """Remove all rules, which re-enables the core's fast path."""
        self.rules.clear()
        self._command_gate.set_routing_check(
            self._original_routing_check, self._original_served_slots
        )
        self._command_gate.require_gate_for_all_clients("script", False)

    def _intercept_command(self, session: "Session", command: "Command", args: list[bytes]) -> None:
        if self.rules:
            self._raise_if_matched(command, args)
        if self._original_routing_check is not None:
            self._original_routing_check(session, command, args)

    def _raise_if_matched(self, command: "Command", args: Sequence[bytes]) -> None:
        keys = command.key_finder(list(args)) if command.key_finder is not None else []
        for rule in self.rules:
            if rule.matches(command.full_name, keys):
                rule.remaining_count -= 1
                if rule.remaining_count <= 0:
                    self.rules.remove(rule)
                raise CommandError(rule.error_text.encode())
