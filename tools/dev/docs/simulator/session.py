"""A playground run that can be rewound to any point in time and shared as a link.

This module stores the list of actions and periodic snapshots. Applying an action in the past
changes the run from that point on and discards all later actions. Input and output are JSON,
because the page calls this module from JavaScript.
"""

import copy
import json
from typing import Final

from attrs import field, frozen

from .playground import Playground

#: The interval between snapshots. Clusters larger than _SNAPSHOT_CLUSTER_SIZE_MAX get no periodic
#: snapshots, because copying them takes too long.
_SNAPSHOT_INTERVAL_MS: Final = 1_000
_SNAPSHOTS_MAX: Final = 60
_SNAPSHOT_CLUSTER_SIZE_MAX: Final = 16


@frozen
class Action:
    """A user action and the time at which it is applied."""

    time_ms: int
    action_kind: str
    node: int
    extra_arguments: dict[str, int] = field(factory=dict)


class Replay:
    def __init__(self, options_json: str) -> None:
        """Start a run from `options_json`, a JSON object.

        Its keys are `seed`, `size`, `replicas` and `actions`. Each action is [t, verb, node, more].
        """
        options = json.loads(options_json)
        self._playground = Playground(
            options["seed"], options["size"], options["replicas"], options.get("timeout")
        )
        self._takes_snapshots = options["size"] <= _SNAPSHOT_CLUSTER_SIZE_MAX
        self._actions = sorted((Action(*a) for a in options["actions"]), key=lambda a: a.time_ms)
        self._applied_action_count = 0
        self._snapshots = [(0, copy.deepcopy(self._playground))]

    def run(self, until: int) -> str:
        """Advance to `until` and return the events that haven't been returned yet, as JSON."""
        self._run(until)
        return json.dumps(self._playground.take_events())

    def _run(self, until: int) -> None:
        while True:
            due = [
                action
                for action in self._actions[self._applied_action_count :]
                if action.time_ms <= until
            ]
            stop = min(
                until,
                due[0].time_ms if due else until,
                self._snapshots[-1][1].now + _SNAPSHOT_INTERVAL_MS,
            )
            self._playground.run(stop)
            if due and due[0].time_ms <= stop:
                self._playground.apply_action(
                    due[0].action_kind, due[0].node, due[0].extra_arguments
                )
                self._applied_action_count += 1
                continue
            if self._takes_snapshots and stop >= self._snapshots[-1][1].now + _SNAPSHOT_INTERVAL_MS:
                self._take_snapshot()
            if stop >= until:
                return

    def _take_snapshot(self) -> None:
        events = self._playground.take_events()
        self._snapshots.append((self._applied_action_count, copy.deepcopy(self._playground)))
        self._playground.requeue_events(events)
        if len(self._snapshots) > _SNAPSHOTS_MAX:
            # Thin out the older snapshots.
            del self._snapshots[1 : _SNAPSHOTS_MAX // 2 : 2]

    def act(self, t: int, verb: str, node: int, more: str) -> str:
        """Apply an action at time `t`, rewinding first if necessary, and return JSON.

        Events up to the sequence number `after` remain valid, and `events` replaces the rest.
        """
        if t < self._playground.now:
            while len(self._snapshots) > 1 and self._snapshots[-1][1].now > t:
                self._snapshots.pop()
            self._applied_action_count, playground = self._snapshots[-1]
            self._playground = copy.deepcopy(playground)
        self._run(t)
        self._playground.take_events()
        after = self._playground.event_count
        action = Action(t, verb, node, json.loads(more))
        problem = self._playground.apply_action(
            action.action_kind, action.node, action.extra_arguments
        )
        del self._actions[self._applied_action_count :]
        if not problem:
            self._actions.append(action)
            self._applied_action_count += 1
        events = self._playground.take_events()
        return json.dumps({"after": after, "events": events, "problem": problem})
