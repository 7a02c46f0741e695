"""HOTKEYS: finds the keys whose requests take the most time or network bytes."""

from typing import Final

from ...slots.hashing import SLOT_COUNT
from ...slots.slotset import SlotSet
from ..cluster_mode import Cluster
from ..dispatch.parts import NodeParts
from ..dispatch.registry import command, since
from ..dispatch.session import Session
from ..errors import SYNTAX_ERROR, CommandError
from ..features.hot_key_tracking import HotKeysOptions, HotKeyTracking
from ..resp.encoder import OK
from ..values.numbers import parse_integer
from .arguments import parse_slot
from .container_commands import declare_container_command

_SUBCOMMAND_FLAGS: Final = "admin noscript"
_COMMAND_TIPS: Final = "request_policy:special"
_METRIC_NAMES: Final = frozenset({b"CPU", b"NET"})
#: The maximum value of each numeric option, and the error message for invalid values.
_OPTION_LIMITS: Final = {
    b"METRICS": (2, b"count must be > 0 and <= 2"),
    b"COUNT": (64, b"must be between 1 and 64"),
    b"DURATION": (1_000_000, b"must be between 1 and 1000000"),
    b"SAMPLE": (2**31 - 1, b"ratio must be positive"),
    b"SLOTS": (SLOT_COUNT, b"count must be between 1 and 16384"),
}

declare_container_command(
    "HOTKEYS", "Finds the most expensive keys.", "8.6.0", "8.6.1", group="server"
)


def _parse_numeric_option(option: bytes, text: bytes) -> int:
    maximum, message = _OPTION_LIMITS[option]
    number = parse_integer(text) or 0
    if not 1 <= number <= maximum:
        raise CommandError(b"ERR %b %b" % (option, message))
    return number


def _parse_metrics(args: list[bytes]) -> list[bytes]:
    if len(args) < 4 or args[2].upper() != b"METRICS":
        raise CommandError(b"ERR METRICS parameter is required")
    count = _parse_numeric_option(b"METRICS", args[3])
    names = [name.upper() for name in args[4 : 4 + count]]
    if len(names) < count:
        raise CommandError(b"ERR METRICS count does not match number of metric types provided")
    if _METRIC_NAMES.isdisjoint(names):
        raise CommandError(b"ERR METRICS no valid metrics passed. Supported: CPU|NET")
    if len(set(names)) < count:
        raise CommandError(b"ERR METRICS %b defined more than once!" % names[0])
    return names


def _parse_slots(count_text: bytes, rest: list[bytes], cluster: Cluster | None) -> SlotSet:
    if cluster is None:
        raise CommandError(b"ERR SLOTS parameter cannot be used in non-cluster mode")
    count = _parse_numeric_option(b"SLOTS", count_text)
    if len(rest) < count:
        raise CommandError(b"ERR not enough slot numbers provided")
    slots = [parse_slot(text) for text in rest[:count]]
    if len(set(slots)) < count:
        raise CommandError(b"ERR duplicate slot number")
    chosen = SlotSet.of(slots)
    for slot in chosen - _own_shard_slots(cluster):
        raise CommandError(b"ERR slot %d not handled by this node" % slot)
    return chosen


def _own_shard_slots(cluster: Cluster | None) -> SlotSet:
    """Return the slots owned by this node or, on a replica, by its primary."""
    if cluster is None:
        return SlotSet.full()
    view = cluster.routing_state
    owner = view.primary_id or view.my_id
    return SlotSet.of(slot for slot in range(SLOT_COUNT) if view.table.owner(slot) == owner)


@command(
    "HOTKEYS START METRICS (count [CPU] [NET]) [COUNT k:integer] [DURATION seconds:integer] "
    "[SAMPLE ratio:integer] [SLOTS (count slot:integer...)]",
    _SUBCOMMAND_FLAGS,
    arity=-2,
)
@since("8.6.0", tips=_COMMAND_TIPS)
def hotkeys_start(
    session: Session, args: list[bytes], tracking: HotKeyTracking, parts: NodeParts
) -> bytes:
    """Starts measuring the cost of requests per key.

    As with MONITOR, requests use several times more CPU time while tracking is active, so specify a
    DURATION. INFO hotkeys reports the most requested keys without this overhead.
    """
    if tracking.is_active:
        raise CommandError(b"ERR hotkey tracking session already in progress")
    metrics = _parse_metrics(args)
    numbers = {b"COUNT": 10, b"SAMPLE": 1}
    slots: SlotSet | None = None
    index = 4 + len(metrics)
    while index < len(args):
        option = args[index].upper()
        if option not in _OPTION_LIMITS.keys() - {b"METRICS"} or index + 1 == len(args):
            raise SYNTAX_ERROR
        if option != b"SLOTS":
            numbers[option] = _parse_numeric_option(option, args[index + 1])
        elif slots is None:
            slots = _parse_slots(args[index + 1], args[index + 2 :], parts.get(Cluster))
            index += len(slots)
        else:
            raise CommandError(b"ERR SLOTS parameter already specified")
        index += 2
    count = numbers[b"COUNT"]
    duration_s = numbers.get(b"DURATION")
    ratio = numbers[b"SAMPLE"]
    tracking.start(HotKeysOptions(frozenset(metrics), count, duration_s, ratio, slots))
    return OK


@command("HOTKEYS STOP", _SUBCOMMAND_FLAGS)
@since("8.6.0", tips=_COMMAND_TIPS)
def hotkeys_stop(session: Session, args: list[bytes], tracking: HotKeyTracking) -> bytes:
    """Ends the measurement and keeps its results; returns nil if none is active."""
    if not tracking.is_active:
        return session.encoder.null
    tracking.stop()
    return OK


@command("HOTKEYS RESET", _SUBCOMMAND_FLAGS)
@since("8.6.0", tips=_COMMAND_TIPS)
def hotkeys_reset(session: Session, args: list[bytes], tracking: HotKeyTracking) -> bytes:
    """Deletes the results of a measurement that has ended."""
    if tracking.is_active:
        raise CommandError(b"ERR hotkey tracking session in progress, stop tracking first")
    tracking.measurement = None
    return OK


@command("HOTKEYS GET", _SUBCOMMAND_FLAGS)
@since(
    "8.6.0",
    "O(N) in the number of slots",
    tips=f"nondeterministic_output {_COMMAND_TIPS} response_policy:special",
)
def hotkeys_get(
    session: Session, args: list[bytes], tracking: HotKeyTracking, parts: NodeParts
) -> bytes:
    """Returns the most expensive keys of the active or latest measurement."""
    measurement = tracking.measurement
    if measurement is None:
        return session.encoder.null
    options = measurement.options
    cpu_before = measurement.cpu_at_start
    ended_ms, cpu = measurement.wall_and_cpu_times_at_end or tracking.wall_and_cpu_times()
    slots = options.slots or _own_shard_slots(parts.get(Cluster))
    costs = {"all-commands-all-slots": measurement.total_cost}
    if options.slots is not None:
        costs = {"all-commands-selected-slots": measurement.selected_slots_cost, **costs}
        if options.sample_ratio > 1:
            costs = {"sampled-commands-selected-slots": measurement.sampled_cost, **costs}
    report: dict[str, object] = {
        "tracking-active": int(tracking.is_active),
        "sample-ratio": options.sample_ratio,
        "selected-slots": [sorted({*ends}) for ends in slots.ranges()],
        **{f"{name}-us": cost.nanoseconds // 1000 for name, cost in costs.items()},
        **{f"net-bytes-{name}": cost.net_bytes for name, cost in costs.items()},
        "collection-start-time-unix-ms": measurement.started_ms,
        "collection-duration-ms": ended_ms - measurement.started_ms,
    }
    rankings = {}
    if b"CPU" in options.metrics:
        report["total-cpu-time-user-ms"] = int((cpu.user_s - cpu_before.user_s) * 1000)
        report["total-cpu-time-sys-ms"] = int((cpu.system_s - cpu_before.system_s) * 1000)
        top = measurement.nanoseconds_by_key.most_common(options.top_key_count)
        rankings["by-cpu-time-us"] = [each for key, time in top for each in (key, time // 1000)]
    if b"NET" in options.metrics:
        report["total-net-bytes"] = measurement.sampled_cost.net_bytes
        top = measurement.bytes_by_key.most_common(options.top_key_count)
        rankings["by-net-bytes"] = [each for pair in top for each in pair]
    return session.encoder.encode([report | rankings])
