"""Show or change the shape of a cluster that runs itself (cluster-join).

The nodes do the work: they add shards, move slots and empty surplus nodes. With --wait, the exit
code is 0 when the cluster has its shape, or lacks only nodes that have yet to be started; then the
spares are empty, and can be removed. It is 1 if a person has to act, or the time is over.
"""

import argparse
import time
from typing import Final

from .connection import Connection
from .diagnosis import NodePlan, maybe_plan
from .failures import AdminError, UsageError
from .options import access_of, add_address, add_timeout, natural, seed_address, whole
from .screen import Json, Report, Screen, count

_POLL_S: Final = 0.2
#: A node may be blocked for a moment, until it has heard from the others.
_BLOCKED_S: Final = 5.0
_STYLES: Final = {"done": "green", "blocked": "red", "needs-nodes": "yellow"}


def configure(parser: argparse.ArgumentParser) -> None:
    add_address(parser)
    add = parser.add_argument
    add("--shards", type=whole, metavar="N", help="the number of shards")
    add("--replicas", type=natural, metavar="N", help="the number of replicas in each shard")
    add("--off", action="store_true", help="leave the cluster to people from now on")
    add("--wait", action="store_true", help="wait until the nodes have done what they can")
    add_timeout(parser, 3600)


def run(options: argparse.Namespace, screen: Screen) -> Report:
    is_changed = options.shards is not None or options.replicas is not None
    if options.off and is_changed:
        raise UsageError("--off sets no shape: leave out --shards and --replicas")
    with Connection(seed_address(options.address), access_of(options)) as connection:
        plan = _plan(connection)
        if options.off:
            connection.call("CLUSTER", "SHAPE", "OFF")
        elif is_changed:
            shards = plan.shards if options.shards is None else options.shards
            replicas = plan.replicas if options.replicas is None else options.replicas
            if shards is None or replicas is None:
                raise UsageError("the cluster has no shape yet: give --shards and --replicas")
            connection.call("CLUSTER", "SHAPE", shards, replicas)
        plan = _wait(connection, screen, options.timeout) if options.wait else _plan(connection)
    if plan.shards is not None and plan.replicas is not None:
        screen.say(f"{count(plan.shards, 'shard')} with {count(plan.replicas, 'replica')} each")
    screen.say(f"{plan.state}: {plan.reason}", _STYLES.get(plan.state, ""))
    if plan.spare_ids:
        screen.say(f"  {count(len(plan.spare_ids), 'spare')}: empty, and safe to remove")
    for text in plan.warnings:
        screen.say(f"  warning: {text}", "yellow")
    fields: dict[str, Json] = {
        "shards": plan.shards,
        "replicas": plan.replicas,
        "state": plan.state,
        "reason": plan.reason,
        "spares": plan.spare_ids,
        "warnings": plan.warnings,
    }
    return Report(_is_at_rest(plan) if options.wait else plan.state != "blocked", fields)


def _plan(connection: Connection) -> NodePlan:
    plan = maybe_plan(connection)
    if plan is None:
        text = f"{connection.address} was started without cluster-join, so it keeps no shape"
        raise AdminError(text, "use add-node, del-node and rebalance, or start all nodes with it")
    return plan


def _is_at_rest(plan: NodePlan) -> bool:
    return plan.state in ("done", "off") or (
        plan.state == "needs-nodes" and plan.shards is not None
    )


def _wait(connection: Connection, screen: Screen, timeout_s: float) -> NodePlan:
    began = unblocked_at = time.monotonic()
    while True:
        plan, now = _plan(connection), time.monotonic()
        if plan.state != "blocked":
            unblocked_at = now
        if _is_at_rest(plan) or now - unblocked_at > _BLOCKED_S or now - began > timeout_s:
            screen.waiting("")
            return plan
        screen.waiting(plan.reason)
        time.sleep(_POLL_S)
