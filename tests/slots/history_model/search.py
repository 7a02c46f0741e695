"""Follow a script of moves, and visit every state that can come after it."""

from collections import deque
from collections.abc import Hashable
from typing import Final, NamedTuple, TypeAlias

from .model import Model, ShardSetup, Violation
from .rules import Rules
from .state import Budget, Link, State

_UNLIMITED: Final = Budget(99, 99, 99)
#: The names of some moves, as a linked list with the last move first.
_Path: TypeAlias = "tuple[str, _Path | None]"


class SearchSpec(NamedTuple):
    setup: ShardSetup
    #: What may happen after the script.
    budget: Budget
    #: Alternative scripts for `run_script`.
    scripts: tuple[str, ...]


class Outcome(NamedTuple):
    state_count: int
    #: The first violation, and a script with the fewest faults that leads to it.
    violation: Violation | None = None
    script: str = ""


def run_script(model: Model, script: str) -> set[State]:
    """Return the possible states after some moves. `settle` runs automation in every order."""
    states = {model.initial(_UNLIMITED)}
    for step in script.split(", "):
        pending = states
        states = set()
        while pending:
            state = pending.pop()
            moves = list(model.automatic_transitions(state))
            if step != "settle":
                moves = [
                    move
                    for move in (*moves, *model.external_transitions(state))
                    if move.name == step
                ]
            elif not moves:
                states.add(state)
            assert not any(move.violation for move in moves), f"{step} fails in: {script}"
            (pending if step == "settle" else states).update(move.after for move in moves)
        assert states, f"{step} is impossible in: {script}"
    return states


def explore(search: SearchSpec, rules: Rules) -> Outcome:
    """Visit the states in order of their number of faults, until one violates a check."""
    model = Model(search.setup, rules)
    is_strict = search.setup.give_up == "never"
    queue: deque[tuple[State, _Path]] = deque(
        (state._replace(budget=search.budget), (script, None))
        for script in search.scripts
        for state in sorted(run_script(model, script), key=repr)
    )
    after_next_fault: deque[tuple[State, _Path]] = deque()
    seen: set[Hashable] = set()
    while queue:
        state, path = queue.popleft()
        if (key := _state_key(state, is_strict=is_strict)) not in seen:
            seen.add(key)
            moves = list(model.automatic_transitions(state))
            if not moves and model.is_stuck(state):
                return Outcome(len(seen), Violation.STUCK, _path_to_script(path))
            for name, after, violation in (*moves, *model.external_transitions(state)):
                if violation is not None:
                    return Outcome(len(seen), violation, _path_to_script((name, path)))
                is_fault = after.budget.faults < state.budget.faults
                (after_next_fault if is_fault else queue).append((after, (name, path)))
        if not queue:
            queue, after_next_fault = after_next_fault, queue
    return Outcome(len(seen))


def _state_key(state: State, *, is_strict: bool) -> Hashable:
    """Return the parts of a state that its future depends on. Replicas are interchangeable.

    The first visit has the most faults left, so the key doesn't need their number.
    """
    nodes: list[Hashable] = list(state.nodes)
    if not is_strict:
        nodes = [
            (
                node.status,
                node.copy,
                node.link is Link.STREAMING,
                node.volume,
                node.unmounted_volume,
            )
            for node in state.nodes
        ]
    owner = nodes.pop(state.owner[0]), state.owner[1], state.is_owner_active
    counts = state.epoch, state.promotions, state.budget.writes, state.budget.pings
    return owner, frozenset(nodes), counts, state.set_aside, is_strict and state.served_writes


def _path_to_script(path: _Path) -> str:
    name, before = path
    return name if before is None else f"{_path_to_script(before)}, {name}"
