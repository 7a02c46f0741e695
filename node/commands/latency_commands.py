"""LATENCY: latency spikes, and the latency distribution of commands."""

from typing import Final

from ..dispatch.gate import Gate
from ..dispatch.latency import SpikeStats, draw_spikes
from ..dispatch.registry import Command, command, since
from ..dispatch.session import Session
from ..errors import CommandError, as_c_string
from ..info.percentiles import cumulative_histogram
from ..info.traffic import all_commands_and_subcommands
from ..resp.encoder import integer
from .container_commands import declare_container_command

_SUBCOMMAND_FLAGS = "admin noscript loading stale"
_COMMAND_TIPS: Final = "nondeterministic_output request_policy:all_nodes response_policy:special"

declare_container_command(
    "LATENCY", "Returns information about latency spikes.", "2.8.13", "2.8.13", group="server"
)


@command("LATENCY LATEST", _SUBCOMMAND_FLAGS)
@since("2.8.13", tips=_COMMAND_TIPS)
def latency_latest(session: Session, args: list[bytes]) -> bytes:
    """Returns the latest and the longest spike of each event."""
    return session.encoder.encode(session.context.request_stats.latency.latest())


@command("LATENCY HISTORY event", _SUBCOMMAND_FLAGS)
@since("2.8.13", tips=_COMMAND_TIPS)
def latency_history(session: Session, args: list[bytes]) -> bytes:
    """Returns the recorded spikes of an event."""
    return session.encoder.encode(
        session.context.request_stats.latency.history(_decode_event_name(args[2]))
    )


@command("LATENCY RESET [event...]", _SUBCOMMAND_FLAGS)
@since("2.8.13", tips="request_policy:all_nodes response_policy:agg_sum")
def latency_reset(session: Session, args: list[bytes]) -> bytes:
    """Deletes the spikes of some or all events."""
    events = [*map(_decode_event_name, args[2:])]
    return integer(session.context.request_stats.latency.reset(events or None))


@command("LATENCY GRAPH event", _SUBCOMMAND_FLAGS)
@since("2.8.13", tips=_COMMAND_TIPS)
def latency_graph(session: Session, args: list[bytes]) -> bytes:
    """Draws the spikes of an event."""
    event = _decode_event_name(args[2])
    spikes = session.context.request_stats.latency.maybe_spike_stats(event)
    if spikes is None:
        raise CommandError(b"ERR No samples available for event '%b'" % as_c_string(args[2]))
    drawn = draw_spikes(
        spikes,
        session.context.request_stats.latency.history(event),
        session.context.clock.now_ms // 1000,
    )
    return session.encoder.verbatim(drawn.encode("latin-1"))


def _decode_event_name(name: bytes) -> str:
    return name.decode("latin-1")


# --- advice --------------------------------------------------------------------------------------


@command("LATENCY DOCTOR", _SUBCOMMAND_FLAGS)
@since("2.8.13", tips=_COMMAND_TIPS)
def latency_doctor(session: Session, args: list[bytes]) -> bytes:
    """Explains the spikes, and how to avoid them."""
    monitor = session.context.request_stats.latency
    if not monitor.threshold_ms:
        text = (
            "The latency monitor is disabled. Enable it with CONFIG SET latency-monitor-threshold "
            "<milliseconds>, and run LATENCY DOCTOR again later.\n"
        )
    else:
        found = monitor.all_spike_stats()
        text = (
            _format_spike_report(found) + _format_recommendations(session, found)
            if found
            else _NO_SPIKES_MESSAGE
        )
    return session.encoder.verbatim(text.encode("latin-1"))


_NO_SPIKES_MESSAGE: Final = "No latency spikes have been observed since the monitor was enabled.\n"


def _format_spike_report(found: list[SpikeStats]) -> str:
    lines = ["The following latency spikes were observed:\n\n"]
    for number, spikes in enumerate(found, start=1):
        period = f", one every {spikes.mean_interval_s:.1f} seconds" if spikes.count > 1 else ""
        lines.append(
            f"{number}. {spikes.event}: {spikes.count} (mean {spikes.mean_ms} ms, deviation "
            f"{spikes.deviation_ms} ms{period}); the all-time maximum is {spikes.highest_ever_ms} "
            "ms.\n"
        )
    return "".join(lines)


def _format_recommendations(session: Session, found: list[SpikeStats]) -> str:
    """Return recommendations for the kinds of events that occurred."""
    events = {spikes.event for spikes in found}
    lines = ["\nRecommendations:\n\n"]
    if "command" in events:
        threshold_us = session.context.request_stats.slow_log.threshold
        monitor_threshold_us = session.context.request_stats.latency.threshold_ms * 1000
        if not 0 <= threshold_us <= monitor_threshold_us:
            lines.append(
                "- The slow log misses some of these commands: CONFIG SET slowlog-log-slower-than "
                f"{monitor_threshold_us} shows them all.\n"
            )
        lines.append(
            "- SLOWLOG GET lists the slow commands. Commands that process large collections "
            "(KEYS, SMEMBERS, LRANGE over a whole list, SORT) can often be replaced with SCAN and "
            "related commands.\n"
        )
        lines.append("- Delete large values with UNLINK, which frees them incrementally.\n")
    lines += [f"- {advice}\n" for event, advice in _ADVICE_BY_EVENT.items() if event in events]
    return "".join(lines)


_BUSY_DISK_ADVICE: Final = (
    "The server is waiting for the disk. Reduce other disk load, or use `appendfsync everysec`. "
    "`no-appendfsync-on-rewrite yes` helps during snapshots and rewrites."
)
#: Advice on events other than `command`.
_ADVICE_BY_EVENT: Final = {
    "fast-command": "Even simple commands were slow: the machine does not have enough "
    "CPU time or memory for this process. Check for other load and for swapping.",
    "snapshot-value": "A large value changed while a snapshot still needed it, so it had to be "
    "written synchronously. Declare all keys that a script modifies, or split such values.",
    "aof-write": _BUSY_DISK_ADVICE,
    "aof-fsync-always": _BUSY_DISK_ADVICE,
    "expire-cycle": "Many keys expire at the same time. Add some random jitter to their TTLs.",
    "eviction-cycle": "Many keys have to be evicted at the same time. Raise `maxmemory`, "
    "or write smaller values.",
}


# --- histograms ----------------------------------------------------------------------------------


@command("LATENCY HISTOGRAM [command...]", _SUBCOMMAND_FLAGS)
@since("7.0.0", "O(N) in the number of commands shown", tips=_COMMAND_TIPS)
def latency_histogram(session: Session, args: list[bytes], gate: Gate) -> bytes:
    """Returns the latency distribution of each command."""
    shown = {
        tracked_command.full_name: {
            "calls": sum(tracked_command.statistics.histogram),
            "histogram_usec": dict(cumulative_histogram(tracked_command.statistics.histogram)),
        }
        for tracked_command in _commands_for_histogram(session, args[2:], gate)
        if any(tracked_command.statistics.histogram)
    }
    return session.encoder.encode(shown)


def _commands_for_histogram(session: Session, names: list[bytes], gate: Gate) -> list[Command]:
    """Return the named commands and their subcommands, or all commands if none is named."""
    if not session.context.config.latency_tracking:
        return []
    if not names:
        return all_commands_and_subcommands(gate)
    found: list[Command] = []
    for name in names:
        parent_name, _, child_name = name.partition(b"|")
        parent = gate.find_command(parent_name)
        if parent is None:
            continue
        if not child_name:
            found += (parent, *parent.subcommands.values())
        elif (child := parent.subcommands.get(child_name.upper())) is not None:
            found.append(child)
    return found
