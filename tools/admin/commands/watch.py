"""Report cluster events as they happen: failures, elections, slot migrations and member changes.

Runs until you press Ctrl-C or --seconds have passed. Nodes started by 'clustrio up' report each
event with its exact time. Other nodes are polled, so states that last less than --interval may be
missed. With --json, all nodes are polled, and each event is printed on its own line.
"""

import argparse
import contextlib
import time
from datetime import datetime
from typing import Final

from ....slots.address import Address
from ...common.interrupts import interruptible
from ...local.errors import LocalServerError
from ...local.remote import RemoteCluster
from ...local.state_files import running_clusters
from ...observe.changes import ViewChange, events_between
from ...observe.sentences import sentence
from ..failures import UnreachableError
from ..node_states import take_picture
from ..options import add_address, open_cluster, positive
from ..screen import Report, Screen, count

_PATIENCE_S: Final = 1.0
_COLOURS: Final = {
    "pfail": "yellow",
    "fail": "red",
    "unreachable": "red",
    "uncovered": "red",
    "promoted": "green",
    "healthy": "green",
    "reachable": "green",
    "covered": "green",
    "moved": "cyan",
    "vote": "cyan",
    "election": "cyan",
}

#: Maps each kind of node report to the event whose color it uses.
_SAME: Final = {
    "suspected": "pfail",
    "failed": "fail",
    "fault": "fail",
    "stuck": "fail",
    "orphaned": "uncovered",
    "elected": "promoted",
    "ready": "healthy",
    "healed": "healthy",
    "vote": "vote",
    "asks": "election",
    "slots": "moved",
    "step": "moved",
}


def configure(parser: argparse.ArgumentParser) -> None:
    add_address(parser)
    parser.add_argument(
        "--interval",
        type=positive,
        default=0.2,
        metavar="SECONDS",
        help="polling interval (default: %(default)g)",
    )
    parser.add_argument(
        "--seconds", type=positive, default=None, help="stop after this many seconds"
    )


def run(options: argparse.Namespace, screen: Screen) -> Report:
    # Use a short timeout, so that a paused node doesn't delay the updates for other nodes.
    options.connect_timeout = min(options.connect_timeout, _PATIENCE_S)
    told = 0
    with open_cluster(options) as cluster, contextlib.suppress(KeyboardInterrupt):
        control = None if screen.is_json else control_of(cluster.seed)
        if control is not None:
            return Report(True, {"events": _hear(control, options.seconds, screen)})
        picture = take_picture(cluster, {})
        screen.note(f"watching {count(len(picture), 'node')}; press Ctrl-C to stop")
        ends_at_s = None if options.seconds is None else time.monotonic() + options.seconds
        while ends_at_s is None or time.monotonic() < ends_at_s:
            time.sleep(options.interval)
            try:
                cluster.refresh()
            except UnreachableError as failure:
                screen.note(f"  {failure.text}")
                continue
            later = take_picture(cluster, picture)
            for event in events_between(picture, later):
                told += 1
                _tell(event, screen)
            picture = later
    return Report(True, {"events": told})


def control_of(seed: Address) -> RemoteCluster | None:
    """Return a control client if `seed` belongs to a local cluster run by `clustrio up`."""
    for state in running_clusters():
        if seed.port in state.ports and seed.host in ("127.0.0.1", "localhost"):
            with contextlib.suppress(LocalServerError):
                return RemoteCluster.find(state.name)
    return None


def _hear(control: RemoteCluster, seconds: float | None, screen: Screen) -> int:
    """Print the events that nodes report, with timestamps, and return the number printed."""
    now = control.describe()
    began_s = time.time() - _number(now["t"]) / 1000
    ends_at_s = None if seconds is None else time.monotonic() + seconds
    nodes = now["nodes"]
    assert isinstance(nodes, list)
    screen.note(f"watching {count(len(nodes), 'node')}; press Ctrl-C to stop")
    told = 0
    with contextlib.suppress(KeyboardInterrupt):
        for event in interruptible(control.events(timeout_s=seconds, is_quiet=True)):
            moment_s = began_s + _number(event["t"]) / 1000
            text = sentence(event)
            if text:
                told += 1
                clock = datetime.fromtimestamp(moment_s).strftime("%H:%M:%S.%f")[:-3]
                screen.say(f"{clock}  {text}", _COLOURS.get(_SAME.get(str(event["what"]), ""), ""))
            if ends_at_s is not None and time.monotonic() > ends_at_s:
                break
    return told


def _number(value: object) -> float:
    assert isinstance(value, int | float)
    return float(value)


def _tell(event: ViewChange, screen: Screen) -> None:
    now = datetime.now()
    if screen.is_json:
        screen.line(
            {
                "time": now.astimezone().isoformat(timespec="milliseconds"),
                "event": event.kind,
                "node": event.node,
                "text": event.text,
                "slots": event.slots,
            }
        )
        return
    clock = now.strftime("%H:%M:%S.%f")[:-3]
    screen.say(f"{clock}  {event.kind:<11}  {event.text}", _COLOURS.get(event.kind, ""))
