"""Format cluster events as sentences, for terminals and test reports.

The functions are pure, and refer to nodes by number.
"""

from collections.abc import Callable, Mapping
from typing import Final

from .plans import format_shape

Event = Mapping[str, object]

_FAULT_TEMPLATES: Final = {
    "kill": "node {n} was killed",
    "pause": "node {n} was frozen",
    "isolate": "node {n} was cut off from the others",
    "throttle": "node {n} was slowed down",
    "wipe": "node {n} was wiped, including its disk",
}


def _describe_election(event: Event) -> str:
    after = event["after"]
    passed = f" after {after / 1000:.1f} s" if isinstance(after, int | float) else ""
    if event.get("unvoted"):
        return f"node {event['n']} serves the slots of node {event['place']} now, without a vote"
    return f"node {event['n']} takes over from node {event['place']}{passed}"


def _describe_slot_move(event: Event) -> str:
    ranges = event["ranges"]
    assert isinstance(ranges, list)
    if event["why"] == "elected":
        return ""
    total = sum(last - first + 1 for first, last in ranges)
    source = f" from node {event['from']}" if event["from"] else ""
    noun = "slots" if total > 1 else "slot"
    return f"{total:,} {noun} moved{source} to node {event['to']}"


def _describe_role_change(event: Event) -> str:
    if event["of"] is None:
        return f"node {event['n']} is now a primary"
    if event["why"] == "planned":
        return f"node {event['n']} starts a full sync from node {event['of']}"
    return f"node {event['n']} is now a replica of node {event['of']}"


def _describe_lost_writes(event: Event) -> str:
    writes = "1 write" if event["writes"] == 1 else f"{event['writes']:,} writes"
    return f"node {event['n']} accepted {writes} that never reached node {event['to']}: lost"


def _describe_plan(event: Event) -> str:
    """Describe a blocked or newly completed plan. Individual steps have their own events."""
    if event["state"] == "blocked":
        return f"operator action needed: {event['reason']}"
    is_reached = event["state"] == "done" and event["was"] != "done"
    return f"the cluster is healthy: {format_shape(event)}" if is_reached else ""


def _template_formatter(text: str) -> Callable[[Event], str]:
    return lambda event: text.format_map(event)


def _describe_suspicion(event: Event) -> str:
    why = ", which is unreachable" if event.get("unreachable") else ""
    counts = f"{event['count']} of {event['needed']} required reports"
    return f"node {event['by']} suspects node {event['n']}{why} ({counts})"


_FORMATTERS: Final[Mapping[str, Callable[[Event], str]]] = {
    "fault": lambda event: _FAULT_TEMPLATES[str(event["fault"])].format_map(event),
    "healed": _template_formatter("node {n} is back"),
    "joined": _template_formatter("node {n} has joined at {addr}"),
    "moving": _template_formatter("{total} slots are about to move from node {from} to node {to}"),
    "ordered": _template_formatter("node {n} was asked to take over"),
    "trouble": _template_formatter("{text}"),
    "ready": _template_formatter("node {n} is in sync again"),
    "suspected": _describe_suspicion,
    "stuck": _template_formatter(
        "node {n} cannot be replaced: only {voters} of {of} primaries can vote"
    ),
    "failed": _template_formatter("a majority agrees that node {n} has failed"),
    "orphaned": _template_formatter(
        "node {n} has no replica that could take over: {slots} slots are lost"
    ),
    "cleared": _template_formatter("no node suspects node {n} anymore"),
    "stepped": _template_formatter("node {n} rejects requests because it cannot reach a majority"),
    "asks": _template_formatter("node {n} asks for votes to replace node {place}"),
    "vote": _template_formatter("node {by} votes for node {to} ({count} of {needed})"),
    "refused": _template_formatter("node {by} does not vote for node {to}"),
    "elected": _describe_election,
    "slots": _describe_slot_move,
    "role": _describe_role_change,
    "lost": _describe_lost_writes,
    "empty": _template_formatter("node {n} restarted with the same name, but with no data"),
    "step": _template_formatter("{text}"),
    "shape": lambda event: f"the target size is now {format_shape(event)}",
    "plan": _describe_plan,
    "left": _template_formatter("node {n} was a spare, and has been stopped"),
}


def _should_show(event: Event) -> bool:
    """Return whether to show an event.

    If several nodes send the same event, only the first and the deciding one are shown.
    """
    if event["what"] in ("suspected", "vote"):
        return event["count"] in (1, event["needed"])
    return event["what"] != "cleared" or event["left"] == 0


def describe_event(event: Event) -> str:
    """Describe an event, or return "" if it isn't worth showing."""
    formatter = _FORMATTERS.get(str(event["what"]))
    return "" if formatter is None or not _should_show(event) else formatter(event)
