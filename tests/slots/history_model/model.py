"""The actions of clients, faults and automation, and the checks on their results."""

from collections.abc import Iterator
from enum import Enum
from typing import Final, NamedTuple

from clustrio.slots.history import BRANCH_TIPS_MAX

from .rules import Rules
from .state import Budget, Copy, Link, Node, State, Status, Stream, Volume, Write

_NODE_NAMES: Final = "ABC"


class Violation(Enum):
    ERASED = "erased the last copy of a write"
    NEEDLESS_FILE = "set writes aside although the primary has all of them"
    BEHIND = "promoted a copy that is behind a reachable one"
    GAP = "resumed a stream with missing or extra writes"
    GAVE_UP = "rolled back a surviving write despite cluster-give-up never"
    STUCK = "stayed down with every node running"


class ShardSetup(NamedTuple):
    node_count: int
    #: "always" or "everysec" for an AOF, "rdb" or "none".
    storage: str
    give_up: str


class Transition(NamedTuple):
    name: str
    after: State
    violation: Violation | None = None


class Model:
    """The transitions between states."""

    def __init__(self, setup: ShardSetup, rules: Rules) -> None:
        self.setup = setup
        self._rules = rules

    def initial(self, budget: Budget) -> State:
        return self._promote(State((Node(),) * self.setup.node_count, budget), 0).after

    # --- files ------------------------------------------------------------------------------------

    def _with_entry_applied(self, node: Node, entry: Write | None) -> Node:
        writes, record, stream = node.copy
        stream = stream._replace(entries=(*stream.entries, entry))
        if self._rules.counts_as_write(entry):
            record = record._replace(last_write_offset=stream.offset)
        if entry is None:
            return node._replace(copy=Copy(writes, record, stream))
        writes = (*writes, entry)
        volume = node.volume
        if self.setup.storage in ("always", "everysec"):
            # An AOF only ends with a replication ID while the node is idle.
            logged = Copy(writes, record, Stream("", record.last_write_offset))
            unsynced = volume.versions if self.setup.storage == "everysec" else ()
            volume = volume._replace(versions=(*unsynced, logged))
        return node._replace(copy=Copy(writes, record, stream), volume=volume)

    def _saved_volume(self, node: Node) -> Volume:
        stream = node.copy.stream
        saved = node.copy._replace(stream=Stream(stream.replication_id, stream.offset))
        return node.volume._replace(versions=(saved,))

    # --- clients, faults and operators ------------------------------------------------------------

    def external_transitions(self, state: State) -> Iterator[Transition]:
        primary = state.primary
        budget = state.budget
        if primary is not None and budget.writes:
            node = state.nodes[primary]
            node = self._with_entry_applied(
                node, Write(state.promotions, node.copy.stream.offset + 1)
            )
            after = state._replace(budget=budget._replace(writes=budget.writes - 1))
            yield Transition(
                "write", after.with_node(primary, node)._replace(served_writes=node.copy.writes)
            )
        if primary is not None and budget.pings:
            after = state._replace(budget=budget._replace(pings=budget.pings - 1))
            yield Transition(
                "ping",
                after.with_node(primary, self._with_entry_applied(state.nodes[primary], None)),
            )
        for index in range(len(state.nodes)):
            for name, after in (*self._recoveries(state, index), *self._faults(state, index)):
                yield Transition(f"{name} {_NODE_NAMES[index]}", after)

    def _recoveries(self, state: State, index: int) -> Iterator[tuple[str, State]]:
        node = state.nodes[index]
        if node.status is Status.DOWN:
            yield "start", _with_node_started(state, index, node)
        elif node.status is Status.ISOLATED:
            after = state.with_node(index, node._replace(status=Status.UP))
            is_back = after.primary == index
            yield "heal", after.with_links(Link.ORPHANED, Link.DOWN) if is_back else after
        elif self.setup.storage == "rdb" and node.copy.writes != node.volume.versions[-1].writes:
            yield "save", state.with_node(index, node._replace(volume=self._saved_volume(node)))
        if node.unmounted_volume:
            # If the shard has accepted the stand-in, the returning node ID is now unknown to it.
            remounted = Node(volume=node.unmounted_volume, is_stand_in=not node.is_stand_in)
            yield (
                "remount",
                _with_node_started(_with_node_stopped(state, index, node.volume), index, remounted),
            )

    def _faults(self, state: State, index: int) -> Iterator[tuple[str, State]]:
        if not state.budget.faults:
            return
        state = state._replace(budget=state.budget._replace(faults=state.budget.faults - 1))
        node = state.nodes[index]
        storage = self.setup.storage
        volume = node.volume
        killed = _with_node_stopped(state, index, node.volume)
        if node.status is Status.UP:
            isolated = node._replace(status=Status.ISOLATED, link=Link.DOWN)
            yield "isolate", _with_node_disconnected(state, index).with_node(index, isolated)
        if node.status is not Status.DOWN:
            yield "kill", killed
            if storage != "none":
                yield "stop", _with_node_stopped(state, index, self._saved_volume(node))
            for kept in volume.versions if storage == "everysec" else ():
                yield (
                    "power-off",
                    _with_node_stopped(state, index, volume._replace(versions=(kept,))),
                )
        if node.unmounted_volume is None:
            new_id = max(volume.node_id, state.owner[1] if state.owner[0] == index else 0) + 1
            empty = Node(volume=Volume(new_id), is_stand_in=True)
            yield "wipe", _with_node_started(killed, index, empty)
            if storage != "none":
                yield (
                    "unmount",
                    _with_node_started(killed, index, empty._replace(unmounted_volume=volume)),
                )

    # --- automation -------------------------------------------------------------------------------

    def automatic_transitions(self, state: State) -> Iterator[Transition]:
        if state.primary is None:
            yield from (self._promote(state, index) for index in self._successors(state))
            return
        source = state.nodes[state.primary].copy
        for index, node in enumerate(state.nodes):
            if index == state.primary or node.status is not Status.UP:
                continue
            if node.link is not Link.STREAMING:
                offset = self._maybe_resume_offset(source, node.copy)
                if offset is not None:
                    yield self._resume(state, source, index, offset)
                # The backlog may have overflowed, so a full sync can always replace a catch-up.
                if offset is None or offset < source.stream.offset:
                    yield self._full_sync(state, source, index)
            elif node.copy.stream.offset < source.stream.offset:
                entry = source.stream.entries[node.copy.stream.offset - source.stream.start]
                after = state.with_node(index, self._with_entry_applied(node, entry))
                yield Transition(f"replicate {_NODE_NAMES[index]}", after)

    def is_stuck(self, state: State) -> bool:
        """Return whether a shard with no automatic action left is down without a reason."""
        if state.primary is not None or any(node.status is not Status.UP for node in state.nodes):
            return False
        return self.setup.give_up == "auto" or not any(node.is_stand_in for node in state.nodes)

    def _successors(self, state: State) -> list[int]:
        ranks = {
            index: (self._rules.rank(node.copy), state.is_owner(index))
            for index, node in enumerate(state.nodes)
            if node.status is Status.UP
        }
        has_all = len(ranks) == len(state.nodes) and not any(n.is_stand_in for n in state.nodes)
        if (
            has_all
            or _has_orphaned_replica(state)
            or self._rules.may_stop_waiting(self.setup.give_up)
        ):
            return [index for index in ranks if ranks[index] == max(ranks.values())]
        return []

    def _promote(self, state: State, index: int) -> Transition:
        node = state.nodes[index]
        violation = None
        writes = set(node.copy.writes)
        stream = node.copy.stream
        if any(n.status is Status.UP and writes < set(n.copy.writes) for n in state.nodes):
            violation = Violation.BEHIND
        elif self.setup.give_up == "never" and not _has_orphaned_replica(state):
            is_complete = writes >= state.surviving_writes().intersection(state.served_writes)
            violation = None if is_complete else Violation.GAVE_UP
        epoch = state.epoch + (not state.is_owner(index))
        promotions = state.promotions + 1
        branch = f"{promotions:016x}"
        former = (stream.replication_id, stream.offset)
        record = self._rules.begin_branch(node.copy, (epoch, node.volume.start_count), branch)
        copy = Copy(node.copy.writes, record, stream._replace(replication_id=branch, former=former))
        after = state.with_node(index, node._replace(copy=copy, is_stand_in=False))._replace(
            owner=(index, node.volume.node_id),
            is_owner_active=True,
            epoch=epoch,
            promotions=promotions,
            served_writes=copy.writes,
        )
        return Transition(
            f"promote {_NODE_NAMES[index]}", after.with_links(Link.ORPHANED, Link.DOWN), violation
        )

    def _maybe_resume_offset(self, source: Copy, copy: Copy) -> int | None:
        theirs = source.stream
        mine = copy.stream
        former_id, branch_start = theirs.former
        is_former = mine.replication_id == former_id and mine.offset <= branch_start
        is_shared = mine.replication_id == theirs.replication_id or is_former
        if mine.replication_id and is_shared and mine.offset >= theirs.start:
            return mine.offset
        is_new = not (mine.replication_id or copy.writes)
        return branch_start if not is_new and self._rules.may_skip_to_branch(source, copy) else None

    def _resume(self, state: State, source: Copy, index: int, offset: int) -> Transition:
        node = state.nodes[index]
        theirs = source.stream
        writes, record, mine = node.copy
        kept = mine.entries if offset == mine.offset else ()
        stream = Stream(theirs.replication_id, offset - len(kept), kept)
        copy = Copy(writes, record._replace(lineage=source.record.lineage), stream)
        node = node._replace(copy=copy, link=Link.STREAMING, is_stand_in=False)
        rest = tuple(filter(None, theirs.entries[offset - theirs.start :]))
        violation = None if writes + rest == source.writes else Violation.GAP
        return Transition(f"psync {_NODE_NAMES[index]}", state.with_node(index, node), violation)

    def _full_sync(self, state: State, source: Copy, index: int) -> Transition:
        node = state.nodes[index]
        old = state.nodes[index].copy
        violation = None
        kept = self._rules.writes_to_set_aside(source, old)
        copy = source._replace(stream=Stream(source.stream.replication_id, source.stream.offset))
        node = node._replace(copy=copy, link=Link.STREAMING, is_stand_in=False)
        if self.setup.storage != "none":
            node = node._replace(volume=self._saved_volume(node))
        after = state.with_node(index, node)._replace(set_aside=state.set_aside.union(kept))
        if not after.surviving_writes().issuperset(old.writes):
            violation = Violation.ERASED
        elif kept and set(old.writes) <= set(source.writes):
            # A truncated history may cause a needless file, but never an erased write.
            violation = (
                Violation.NEEDLESS_FILE if len(copy.record.lineage) < BRANCH_TIPS_MAX else None
            )
        return Transition(f"full-sync {_NODE_NAMES[index]}", after, violation)


def _has_orphaned_replica(state: State) -> bool:
    """Return whether a reachable replica was connected when the primary failed."""
    return any(node.link is Link.ORPHANED for node in state.nodes)


def _with_node_disconnected(state: State, index: int) -> State:
    return state.with_links(Link.STREAMING, Link.ORPHANED) if index == state.primary else state


def _with_node_stopped(state: State, index: int, volume: Volume) -> State:
    node = state.nodes[index]
    node = Node(
        Status.DOWN,
        volume=volume,
        unmounted_volume=node.unmounted_volume,
        is_stand_in=node.is_stand_in,
    )
    after = _with_node_disconnected(state, index).with_node(index, node)
    return after._replace(is_owner_active=state.is_owner_active and index != state.owner[0])


def _with_node_started(state: State, index: int, node: Node) -> State:
    volume = node.volume
    if state.owner == (index, volume.node_id):
        volume = volume._replace(start_count=volume.start_count + 1)
    started = node._replace(status=Status.UP, copy=volume.versions[-1], volume=volume)
    return state.with_node(index, started)
