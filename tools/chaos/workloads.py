"""The workloads: the commands that clients send, and how to interpret the replies.

Every written element is unique within a run, so a read can be traced to its writes. Keys are
retired after a number of writes, to keep reads and checks cheap. This module performs no I/O.
"""

import random
from collections.abc import Mapping, Sequence
from typing import Final

from attrs import define, frozen

from ..common.wire import Reply
from .client import Command
from .history import ACTION_READ, ACTION_WRITE, OperationValue
from .plan import WorkloadPlan

COUNTER_WORKLOAD: Final = "counter"


@frozen
class WorkloadRequest:
    """The next request of a client."""

    action: str
    key: str
    value: OperationValue
    commands: Sequence[Command]


class UniqueElementGenerator:
    """Generates the unique elements of a run."""

    def __init__(self) -> None:
        self._last_element = 0

    def next(self) -> int:
        self._last_element += 1
        return self._last_element


@define
class _Key:
    name: str
    write_count: int = 0


def transaction_keys(key: str) -> tuple[str, str]:
    """Return the two list keys of a transaction, which use `key` as their hash tag."""
    return f"{{{key}}}:a", f"{{{key}}}:b"


def write_commands(kind: str, key: str, element: int) -> Sequence[Command]:
    """Return the commands that write an element."""
    one, other = transaction_keys(key)
    table: Mapping[str, Sequence[Command]] = {
        "register": [["SET", key, element]],
        "counter": [["INCR", key]],
        "append": [["RPUSH", key, element]],
        "set": [["SADD", key, element]],
        "transaction": [["MULTI"], ["RPUSH", one, element], ["RPUSH", other, element], ["EXEC"]],
    }
    return table[kind]


def read_commands(kind: str, key: str) -> Sequence[Command]:
    """Return the commands that read a key's entire value."""
    one, other = transaction_keys(key)
    table: Mapping[str, Sequence[Command]] = {
        "register": [["GET", key]],
        "counter": [["GET", key]],
        "append": [["LRANGE", key, 0, -1]],
        "set": [["SMEMBERS", key]],
        "transaction": [["MULTI"], ["LRANGE", one, 0, -1], ["LRANGE", other, 0, -1], ["EXEC"]],
    }
    return table[kind]


def parse_value_untrusted(reply: Reply) -> OperationValue:
    """Convert a reply to numbers and lists; anything else becomes -1, which is never written."""
    if reply is None or isinstance(reply, int):
        return reply
    if isinstance(reply, list | tuple):
        return [parse_value_untrusted(each) for each in reply]
    if isinstance(reply, bytes) and reply.lstrip(b"-").isdigit():
        return int(reply)
    return -1


def value_from_replies(kind: str, replies: Sequence[Reply]) -> OperationValue:
    """Extract the value from the replies to a read. Sets are sorted."""
    value = parse_value_untrusted(replies[-1])
    if kind == "set" and isinstance(value, list):
        return sorted(value, key=lambda element: element if isinstance(element, int) else -1)
    return value


class Workload:
    """The requests of one workload; its clients share the keys."""

    def __init__(
        self,
        number: int,
        plan: WorkloadPlan,
        elements: UniqueElementGenerator,
        seed: str,
        key_prefix: str = "",
    ) -> None:
        self.plan = plan
        #: Distinguishes workloads of the same kind.
        self.name = f"{plan.kind}-{number}"
        self._key_prefix = key_prefix
        self._element_generator = elements
        self._rng = random.Random(f"workload {seed} {number}")
        self._created_key_count = 0
        self._active_keys = [self._new_key() for _ in range(plan.keys)]
        self.key_names: list[str] = [key.name for key in self._active_keys]

    def _new_key(self) -> _Key:
        self._created_key_count += 1
        return _Key(f"{self._key_prefix}{self.name}:{self._created_key_count}")

    def next_request(self) -> WorkloadRequest:
        kind = self.plan.kind
        index = self._rng.randrange(len(self._active_keys))
        key = self._active_keys[index]
        if self._rng.random() < self.plan.read_fraction:
            return WorkloadRequest(ACTION_READ, key.name, None, read_commands(kind, key.name))
        if key.write_count >= self.plan.writes_per_key:
            key = self._new_key()
            self._active_keys[index] = key
            self.key_names.append(key.name)
        key.write_count += 1
        element = self._element_generator.next()
        return WorkloadRequest(
            ACTION_WRITE, key.name, element, write_commands(kind, key.name, element)
        )
