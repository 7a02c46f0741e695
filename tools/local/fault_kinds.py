"""The faults, and the interfaces that offer them.

The shell commands, the control port, chaos plans and a table in the documentation are derived from
these declarations. A test checks them against the methods of the Python classes.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

SERVER: Final = "`Server`"
CLUSTER: Final = "`LocalCluster`"
ATTACHED: Final = "`attach()`"
SHELL: Final = "Shell"
PLANS: Final = "Chaos plans"
INTERFACES: Final = (SERVER, CLUSTER, ATTACHED, SHELL, PLANS)

FaultSetting = float | str | bool


class FaultKind(NamedTuple):
    """The declaration of a fault."""

    summary: str
    #: The interfaces that don't offer the fault, each with the reason.
    missing_from: Mapping[str, str] = {}
    #: The options of a cluster's fault, with their defaults.
    settings: Mapping[str, FaultSetting] = {}


_NO_PEERS: Final = {SERVER: "A standalone server has no other nodes."}
_NO_FAKE_REPLIES: Final = {PLANS: "The checkers judge the cluster by its own replies."}
_REQUEST_FILTER: Final[Mapping[str, FaultSetting]] = {"command": "", "times": 1}

FAULT_KINDS: Final[Mapping[str, FaultKind]] = {
    "kill": FaultKind("crash a node (SIGKILL)"),
    "stop": FaultKind("shut a node down (SIGTERM)"),
    "restart": FaultKind(
        "crash a node and restart it", {PLANS: "`kill` restarts its targets after `for_s`."}
    ),
    "wipe": FaultKind(
        "delete a node's data and restart it empty",
        {
            SERVER: "Without a `directory`, `restart()` does this.",
            PLANS: "A wiped node only rejoins a self-managing cluster, which plans don't use.",
        },
    ),
    "pause": FaultKind("freeze a node (SIGSTOP)"),
    "throttle": FaultKind(
        "slow down a node by freezing it repeatedly",
        dict.fromkeys((SERVER, PLANS), "Use `slow`, which is always available there."),
        {"ms": 200},
    ),
    "disconnect": FaultKind("close and refuse a node's connections, or those of all clients"),
    "isolate": FaultKind(
        "cut a node off from the other nodes or from clients",
        settings={"clients": False, "rejects": False, "one_way": False},
    ),
    "partition": FaultKind("cut the links between two groups", _NO_PEERS, {"one_way": False}),
    "ring": FaultKind(
        "let each node reach a different majority",
        dict.fromkeys((CLUSTER, ATTACHED, SHELL), "Combine several partitions.") | _NO_PEERS,
    ),
    "slow": FaultKind(
        "add latency and packet loss to a node's links",
        settings={"latency_ms": 0.0, "jitter_ms": 0.0, "loss": 0.0},
    ),
    "fill_disk": FaultKind("make a node's disk writes fail"),
    "inject_error": FaultKind(
        "answer the next requests for a key with an error", _NO_FAKE_REPLIES, _REQUEST_FILTER
    ),
    "lose_reply": FaultKind(
        "run the next request, but lose its reply", _NO_FAKE_REPLIES, {"key": "", **_REQUEST_FILTER}
    ),
    "advance_clock": FaultKind(
        "move the clock forward, so that keys expire", {PLANS: "The workloads don't set TTLs."}
    ),
    "failover": FaultKind("promote a replica to primary", _NO_PEERS, {"option": ""}),
    "migrate": FaultKind(
        "move slots and their keys to another primary",
        {SHELL: "Use `clustrio reshard`, which works on any cluster.", **_NO_PEERS},
        {"slots": 10.0},
    ),
}


def faults_of(interface: str) -> dict[str, FaultKind]:
    """Return the faults that an interface offers."""
    return {name: kind for name, kind in FAULT_KINDS.items() if interface not in kind.missing_from}
