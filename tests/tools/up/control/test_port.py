"""The control port of a real cluster: over sockets, from Python and from the shell."""

import json
import os
import signal
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from http.client import HTTPConnection
from itertools import islice
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

from clustrio.tests.support.waiting import wait_for
from clustrio.tools.__main__ import main as clustrio
from clustrio.tools.admin import cli as admin_cli
from clustrio.tools.chaos.fault_runner import FaultRunner, Undo
from clustrio.tools.chaos.history import History
from clustrio.tools.chaos.plan import plan_from_dict
from clustrio.tools.chaos.recorder import HistoryRecorder
from clustrio.tools.common.wire import CallError
from clustrio.tools.discovery import node_names
from clustrio.tools.discovery.remote import RemoteCluster
from clustrio.tools.discovery.state_files import RunningCluster
from clustrio.tools.local.attached import control_of
from clustrio.tools.local.cluster import (
    LocalCluster,
    network_of,
    supervisor_of,
    with_internal_options,
)
from clustrio.tools.local.errors import LocalServerError, NodeDownError
from clustrio.tools.local.faults import Fault
from clustrio.tools.local.internal_options import InternalOptions
from clustrio.tools.up import logs
from clustrio.tools.up.control import cli
from clustrio.tools.up.control.port import open_control_port

pytestmark = pytest.mark.slow

NODE_TIMEOUT_MS = 2000
DIRECT_CLIENTS = InternalOptions(clients_bypass_relay=True)


@pytest.fixture(scope="module")
def state(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    directory = tmp_path_factory.mktemp("state")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(directory))
        yield directory


@contextmanager
def controlled_cluster(name: str, *, relays_clients: bool = False) -> Iterator[LocalCluster]:
    cluster = with_internal_options(
        LocalCluster(mode="processes", node_timeout_ms=NODE_TIMEOUT_MS),
        InternalOptions(clients_bypass_relay=not relays_clients, reports_gossip_events=True),
    )
    with cluster, open_control_port(cluster, name):
        yield cluster


@pytest.fixture(scope="module")
def local(state: Path) -> Iterator[LocalCluster]:
    """The shared cluster. Tests may cause failovers in it, but must not move slots."""
    with controlled_cluster("tested") as cluster:
        yield cluster


@pytest.fixture
def unshared(state: Path) -> Iterator[LocalCluster]:
    """A cluster for a test that moves slots, or that expects no events but its own."""
    with controlled_cluster("unshared") as cluster:
        yield cluster


@pytest.fixture
def cluster(local: LocalCluster) -> RemoteCluster:
    return RemoteCluster.find("tested")


def test_control_port_reports_failover_and_rejoin_of_killed_primary(unshared: LocalCluster) -> None:
    cluster = RemoteCluster.find("unshared")
    seq = cluster.node_action("kill", 1)
    event_kinds = []
    for event in cluster.events(seq - 1, 30):
        if event["what"] not in ("load", "refused", "hello"):
            event_kinds.append(event["what"])
        if event["what"] == "slots":
            assert (event["from"], event["to"], event["ranges"]) == (1, 4, [[0, 5460]])
            break
    # Ignore repeats: one node can reach a majority before the last suspicion is reported.
    assert list(dict.fromkeys(event_kinds)) == [
        "fault", "suspected", "failed", "asks", "vote", "elected", "slots",
    ]  # fmt: skip
    cluster.node_action("heal", 1)
    role = cluster.wait_for("role")
    assert (role["n"], role["of"], role["why"]) == (1, 4, "replaced")
    assert cluster.wait_for("ready")["n"] == 1


@pytest.mark.nightly
def test_load_events_report_failed_requests_while_node_is_paused(cluster: RemoteCluster) -> None:
    seq = cluster.node_action("pause", 2)
    loads = (event for event in cluster.events(seq, 30) if event["what"] == "load")
    assert next(load for load in loads if load["refused"])["hear"] in ("no reply", "CLUSTERDOWN")
    cluster.node_action("heal", 2)
    assert next(load for load in loads if load["ok"] and not load["refused"])["hear"]


def test_partitioned_primary_accepts_write_that_is_reported_as_lost(
    cluster: RemoteCluster, local: LocalCluster
) -> None:
    local.nodes[2].call("SET", "a", "kept")
    local.nodes[2].call("WAIT", 1, 0)
    cluster.node_action("isolate", 3)
    assert local.nodes[2].call("SET", "a", "lost") == b"OK"
    assert cluster.wait_for("stepped")["n"] == 3
    with pytest.raises(CallError, match="CLUSTERDOWN"):
        local.nodes[2].call("SET", "a", "value")
    assert cluster.wait_for("lost")["writes"] == 1
    cluster.node_action("heal", 3)
    assert cluster.wait_for("ready")["n"] == 3
    assert local.nodes[2].call("ACL", "LIST") == local.nodes[0].call("ACL", "LIST")


def test_control_cli_throttles_and_heals_node_and_reports_errors(
    cluster: RemoteCluster, local: LocalCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    assert cli.main(["throttle", "5", "--ms", "60", "--name", "tested", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["seq"]
    assert local.nodes[4].call("PING") == b"PONG"
    assert cli.main(["heal", "5", "--name", "tested"]) == 0
    assert cli.main(["heal", "5", "--name", "tested"]) == 0
    assert cli.main(["slow", "5", "--latency-ms", "5", "--name", "tested"]) == 1
    assert "clustrio up --network-faults" in capsys.readouterr().err
    assert cli.main(["kill", "99", "--name", "tested"]) == 1
    assert "there is no node 99" in capsys.readouterr().err
    assert cli.main(["kill", "1", "--name", "nobody"]) == 1
    assert "clustrio up" in capsys.readouterr().err


def test_heal_command_discards_injected_errors(cluster: RemoteCluster, local: LocalCluster) -> None:
    owner = local.primary_of("unset")
    assert cli.main(["inject-error", "unset", "TRYAGAIN", "--name", "tested"]) == 0
    cluster.node_action("heal", owner.number)
    assert owner.call("GET", "unset") is None


def test_throttle_command_freezes_node_repeatedly_as_its_help_states(
    cluster: RemoteCluster,
    local: LocalCluster,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    frozen_indexes: list[int] = []
    pause = supervisor_of(local).engine.pause

    def record_pause(index: int) -> None:
        pause(index)
        frozen_indexes.append(index)

    monkeypatch.setattr(supervisor_of(local).engine, "pause", record_pause)
    assert cli.main(["throttle", "5", "--ms", "1", "--name", "tested"]) == 0
    try:
        wait_for(lambda: len(frozen_indexes) >= 3)
        assert not network_of(local).relay.network.delay_by_link
    finally:
        cluster.node_action("heal", 5)
    assert set(frozen_indexes) == {4}
    assert local.nodes[4].call("PING") == b"PONG"

    assert clustrio(["--help"]) == 0
    lines = capsys.readouterr().out.splitlines()
    (summary,) = (line for line in lines if line.split()[:1] == ["throttle"])
    assert "freezing it repeatedly" in summary
    assert "freezing it repeatedly" in cli.make_parser("throttle").format_help()


def test_scripted_error_reply_is_returned_once(cluster: RemoteCluster, local: LocalCluster) -> None:
    cluster.send_action("/call/inject_error", reply="TRYAGAIN", key="key", command="GET")
    owner = local.primary_of("key")
    with pytest.raises(CallError, match="TRYAGAIN"):
        owner.call("GET", "key")
    assert owner.call("GET", "key") is None


def test_control_port_move_emits_slots_event(unshared: LocalCluster) -> None:
    cluster = RemoteCluster.find("unshared")
    nodes = cluster.describe()
    slots = nodes["slots"]
    assert isinstance(slots, list)
    owners = sorted({owner for _, _, owner in slots})
    cluster.send_action("/slots/move", **{"from": owners[0]}, to=owners[1], count=100)
    moved = cluster.wait_for("slots")
    assert (moved["from"], moved["to"], moved["why"]) == (owners[0], owners[1], "moved")


@pytest.mark.nightly
def test_control_port_add_node_moves_share_of_slots_to_new_node(unshared: LocalCluster) -> None:
    cluster = RemoteCluster.find("unshared")
    seq = cluster.send_action("/nodes")
    joined = next(cluster.events(seq - 1, 30))
    assert (joined["n"], joined["total"]) == (7, 4096)
    moved = 0
    for event in cluster.events(seq, 30):
        assert event["what"] != "trouble", event
        if event["what"] == "slots" and event["to"] == 7:
            ranges = event["ranges"]
            assert isinstance(ranges, list)
            moved += sum(last - first + 1 for first, last in ranges)
            if moved >= 4095:
                break
    cluster.send_action("/nodes", replica_of=7)
    role = cluster.wait_for("role")
    assert (role["n"], role["of"], role["why"]) == (8, 7, "ordered")
    assert cluster.wait_for("ready")["n"] == 8
    # A reset removes the added nodes.
    unshared.reset()
    assert len(unshared.nodes) == 6


def test_control_token_file_is_readable_only_by_owner(cluster: RemoteCluster, state: Path) -> None:
    (path,) = state.rglob("tested.json")
    assert path.stat().st_mode & 0o777 == 0o600


def test_control_port_rejects_unauthenticated_posts_and_path_traversal(
    cluster: RemoteCluster,
) -> None:
    netloc = urlsplit(cluster.address.url).netloc
    connection = HTTPConnection(netloc, timeout=10)
    for headers, status in (({}, 403), ({"Host": "evil.example"}, 403)):
        connection.request("POST", "/nodes/1/kill", "{}", headers)
        response = connection.getresponse()
        assert response.status == status
        assert response.headers["Access-Control-Allow-Origin"] is None
        response.read()
    connection.request("GET", "/")
    response = connection.getresponse()
    assert response.status == 200
    assert "default-src 'none'" in response.headers["Content-Security-Policy"]
    response.read()
    for path in (
        "/../port.py",
        "/%2e%2e/port.py",
        "/static/index.html",
        "/__init__.py",
        "/..\\static\\index.html",
    ):
        connection.request("GET", path)
        response = connection.getresponse()
        assert response.status == 404
        response.read()
    connection.close()


@pytest.mark.parametrize(
    "data",
    [
        b"\x00" * 100,
        b"GET / HTTP/1.1\r\n\r\n",
        b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: -1\r\n\r\n",
    ],
)
def test_control_port_answers_malformed_http_with_4xx_and_keeps_serving(
    cluster: RemoteCluster, data: bytes
) -> None:
    host, _, port = urlsplit(cluster.address.url).netloc.partition(":")
    with socket.create_connection((host, int(port)), 10) as connection:
        connection.sendall(data)
        assert b"HTTP/1.1 4" in connection.recv(1000)
    assert cluster.describe()["what"] == "hello"


@pytest.mark.nightly
@pytest.mark.redis_server
def test_control_port_reports_failover_events_for_redis_servers(state: Path) -> None:
    servers = with_internal_options(
        LocalCluster(server="redis-server", node_timeout_ms=NODE_TIMEOUT_MS),
        InternalOptions(clients_bypass_relay=True, reports_gossip_events=True),
    )
    with servers as running, open_control_port(running, "real"):
        cluster = RemoteCluster.find("real")
        seq = cluster.node_action("kill", 1)
        event_kinds = []
        for event in cluster.events(seq - 1, 60):
            if event["what"] not in ("load", "hello"):
                event_kinds.append(event["what"])
            if event["what"] == "slots":
                assert (event["from"], event["to"]) == (1, 4)
                break
        assert list(dict.fromkeys(event_kinds)) == [
            "fault",
            "suspected",
            "failed",
            "elected",
            "slots",
        ]
        cluster.node_action("heal", 1)
        assert cluster.wait_for("role")["of"] == 4


def test_wipe_and_reshape_require_self_managed_cluster(cluster: RemoteCluster) -> None:
    with pytest.raises(LocalServerError, match="up --join"):
        cluster.node_action("wipe", 1)
    with pytest.raises(LocalServerError, match="up --join"):
        cluster.send_action("/shape", shards=4, replicas=1)
    assert "plan" not in cluster.describe()


def test_attached_cluster_and_shell_inject_and_undo_faults(
    state: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def shell(command: str) -> str:
        assert clustrio([*command.split(), "--name", "relayed"]) == 0, capsys.readouterr().err
        return capsys.readouterr().out

    def link_faults() -> int:
        rules = network_of(owner).relay.network
        return len(rules.cut_links) + len(rules.delay_by_link)

    with (
        controlled_cluster("relayed", relays_clients=True) as owner,
        LocalCluster.attach("relayed") as cluster,
    ):
        client = cluster.client()
        client.set("key", "value", ex=3600)
        with cluster.lose_reply(key=b"visits"):
            assert client.incr("visits") == 2
        with pytest.raises(LocalServerError, match="never fired"), cluster.lose_reply(key="other"):
            pass
        with cluster.slow("replica:2", 5) as node, cluster.partition(node, iter(["clients"])):
            assert (node.number, link_faults()) == (5, 14)
        assert link_faults() == 0
        shell("advance-clock 3600")
        assert client.get("key") is None
        with cluster.stop("replica:3") as node:
            assert (node.is_running, owner.node(6).is_running) == (False, False)
        assert "killed node 1 " in shell("kill primary:1 --wait")
        assert (cluster.node("primary:1").number, cluster.node(1).is_running) == (4, False)
        for command in ("pause 5", "partition 2,3 clients --one-way", "fill-disk 6", "disconnect"):
            shell(command)
        url = f"redis://:secret@{owner.node(2).address}"
        assert shell(f"partition {url},3 6").startswith("cut off 2,3 from 6;")
        assert shell("heal --wait") == "healed all nodes\n"
        assert (link_faults(), [node.is_up for node in owner]) == (0, [True] * 6)
        assert cluster.client().set("key", "value")
        with pytest.raises(LocalServerError, match="invalid arguments"):
            control_of(cluster).post("/call/slow", {"nonsense": 1})
        with pytest.raises(LocalServerError, match="unknown path"):
            control_of(cluster).post("/call/reset", {})


#: A fault's kind and target, its settings in a plan and in Python, and its options in the shell.
SHARED_FAULTS: list[tuple[str, int | str, dict[str, Any], str]] = [
    ("kill", "key:jobs", {}, ""),
    ("pause", "primary:2", {}, ""),
    ("isolate", "replica:1", {"clients": True}, "--clients"),
    ("slow", "key:{orders}:queue", {"latency_ms": 5}, "--latency-ms 5"),
    ("fill_disk", 5, {}, ""),
]


def test_faults_have_the_same_effects_in_a_plan_in_python_and_in_the_shell(state: Path) -> None:
    def in_python(kind: str, target: int | str, settings: dict[str, Any], _: str) -> Undo:
        return partial(Fault.undo, getattr(owner, kind)(target, **settings))

    def in_plan(kind: str, target: int | str, settings: dict[str, Any], _: str) -> Undo:
        fault = {"kind": kind, "targets": target, "at_s": 0, **settings}
        plan = plan_from_dict({"name": "plan", "fault": [fault]})
        runner = FaultRunner(plan, owner, HistoryRecorder(History(plan), []), list)
        return runner.start_fault(plan.faults[0])

    def in_shell(kind: str, target: int | str, _: dict[str, Any], options: str) -> Undo:
        shell(f"{kind.replace('_', '-')} {target} {options}")
        return partial(shell, "heal")

    def shell(command: str) -> None:
        assert clustrio([*command.split(), "--name", "same"]) == 0

    def effects() -> tuple[object, ...]:
        rules = network_of(owner).relay.network
        states = [(node.is_running, node.is_paused) for node in owner]
        faults = supervisor_of(owner).faults
        full_disks = [node for node in owner if faults.find(node.index, "fill_disk")]
        return states, {*rules.cut_links}, {**rules.delay_by_link}, {*full_disks}

    internal_options = InternalOptions(reports_gossip_events=True)
    owner = with_internal_options(LocalCluster(node_timeout_ms=60_000), internal_options)
    with owner, open_control_port(owner, "same"):
        healthy = effects()
        for fault in SHARED_FAULTS:
            outcomes = []
            for inject in (in_python, in_plan, in_shell):
                undo = inject(*fault)
                outcomes.append(effects())
                undo()
                assert effects() == healthy, fault
            assert healthy != outcomes[0] == outcomes[1] == outcomes[2], fault


def test_shell_waits_for_replicas_before_it_kills_the_primary_of_a_key(
    state: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with controlled_cluster("lagging", relays_clients=True) as owner:
        primary = owner.primary_of("user:1")
        (replica,) = owner.replicas_of(primary)
        assert cli.main(["kill", str(replica.number), "--wait-for-replicas", "--name=lagging"]) == 1
        assert "no healthy replica" in capsys.readouterr().err
        owner.slow(primary, latency_ms=500, peers=replica)
        primary.call("SET", "user:1", "Ada")
        assert cli.main(["kill", "key:user:1", "--wait-for-replicas", "--name=lagging"]) == 0
        assert (primary.is_running, replica.call("DBSIZE")) == (False, 1)


@pytest.mark.parametrize("target", ["key:ann@example.com:1", "primary:2", "replica:3", "node:2"])
def test_admin_commands_and_logs_find_the_same_node_as_faults(
    local: LocalCluster, target: str, state: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    ports = [node.port for node in local]
    running = RunningCluster("tested", os.getpid(), str(state), ports, local.primaries)
    expected = local.node(target)
    assert logs._node_number(running, target) == expected.number
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(node_names, "running_clusters", lambda: [running])
        patch.setenv("REDIS_URL", local.url)
        assert admin_cli.main(["failover", target, "--dry-run"]) == 0
    replica, primary = capsys.readouterr().out.strip().split(" takes over from ")
    assert expected.address == (primary if expected.role == "primary" else replica)


@pytest.mark.parametrize("target", ["keys:a", "key:", "primary:one", "primary", "7"])
def test_mistyped_target_gets_the_accepted_forms(
    local: LocalCluster, target: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert cli.main(["kill", target, "--name", "tested"]) == 1
    message = capsys.readouterr().err
    for form in (target, "1 to 6", "HOST:PORT", "ID", "primary:N", "replica:N", "key:KEY"):
        assert form in message
    with pytest.raises(LocalServerError, match=r"1 to 6, primary:N or replica:N .* key:KEY"):
        local.node(target)


def test_reset_restores_data_faults_and_roles_and_only_restarts_if_needed(
    unshared: LocalCluster,
) -> None:
    with LocalCluster.attach("unshared") as cluster:
        initial = control_of(cluster).describe()
        pids = [node.pid for node in unshared]
        cluster.client().set("key", "value")
        assert cli.main(["heal", "--reset", "--name", "unshared"]) == 0
        assert (cluster.client().get("key"), [node.pid for node in unshared]) == (None, pids)

        cluster.failover("replica:1")
        cluster.add_node()
        cluster.throttle(5)
        cluster.isolate(6)
        cluster.kill(2)
        cluster.reset()
        assert [node.role for node in cluster] == ["primary"] * 3 + ["replica"] * 3
        hello = next(cluster.events(control_of(cluster).last_sequence_number - 1))
        assert (hello["nodes"], hello["slots"]) == (initial["nodes"], initial["slots"])
        # Events are still reported, and the earlier faults don't return.
        cluster.failover(6)
        assert control_of(cluster).wait_for("role")["n"] == 3
        cluster.heal(1)
        assert not network_of(unshared).relay.network.cut_links


def test_reset_refuses_to_delete_the_data_in_a_directory(
    state: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with LocalCluster(1, 0, directory=tmp_path) as owner, open_control_port(owner, "kept"):
        owner.node(1).call("SET", "key", "value")
        assert cli.main(["heal", "--reset", "--name", "kept"]) == 1
        assert f"would delete the data in {tmp_path}" in capsys.readouterr().err
        assert owner.node(1).call("GET", "key") == b"value"


@pytest.mark.parametrize("isolated", ["primary", "replica"])
@pytest.mark.parametrize("login", ["none", "requirepass", "cluster-secret"])
@pytest.mark.ci_cases("none-primary", "cluster-secret-replica")
def test_isolation_stops_replication_although_clients_bypass_the_relay(
    state: Path, login: str, isolated: str
) -> None:
    options = {} if login == "none" else {login: "s" * 32}
    owner = with_internal_options(
        LocalCluster(1, 1, mode="processes", node_timeout_ms=600_000, options=options),
        DIRECT_CLIENTS,
    )
    with owner, open_control_port(owner, "direct"), LocalCluster.attach("direct") as cluster:
        # The replica was started before its primary existed.
        replica = owner.node(2)
        primary = owner.add_node()
        owner.migrate("key", to=primary)
        replica.call("CLUSTER", "REPLICATE", primary.node_id)
        owner.wait_for(lambda: owner.replicas_of(primary))
        owner.wait_for_ok()
        with cluster.isolate(primary.number if isolated == "primary" else replica.number):
            primary.call("SET", "key", "value")
            assert (primary.call("WAIT", 1, 300), replica.call("DBSIZE")) == (0, 0)
            assert replica.info("replication")["master_link_status"] == "up"
        assert (primary.call("WAIT", 1, 0), replica.call("DBSIZE")) == (1, 1)


@pytest.mark.redis_server
def test_redis_node_cannot_be_isolated_if_clients_bypass_the_relay(state: Path) -> None:
    owner = with_internal_options(LocalCluster(1, 1, server="redis-server"), DIRECT_CLIENTS)
    with owner, open_control_port(owner, "redis"):
        control = RemoteCluster.find("redis")
        with pytest.raises(LocalServerError, match=r"replication bypasses.*--network-faults"):
            control.node_action("isolate", 2)
        assert "isolate" not in json.dumps(control.describe())


def test_events_follow_the_faults_of_a_node(local: LocalCluster) -> None:
    with LocalCluster.attach("tested") as cluster:
        control = control_of(cluster)
        node = cluster.node("replica:2")
        isolation = cluster.isolate(node)
        first_seq = control.last_sequence_number
        cluster.heal("primary:2")
        cluster.restart(node)
        isolation.undo()
        events = cluster.events(first_seq - 1, 30)
        changes = (each for each in events if each["what"] in ("fault", "healed"))
        assert [(each["what"], each["fault"], each.get("by")) for each in islice(changes, 5)] == [
            ("fault", "isolate", "you"),
            ("fault", "kill", "you"),
            ("healed", "kill", None),
            ("fault", "isolate", "you"),
            ("healed", "isolate", None),
        ]
        cluster.wait_for_ok()


@pytest.mark.posix
def test_heal_restarts_a_node_that_was_killed_but_reports_a_crash(
    unshared: LocalCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    def shell(command: str) -> tuple[int, str]:
        return clustrio([*command.split(), "--name", "unshared"]), capsys.readouterr().err

    killed = unshared.node(5)
    crashed = unshared.node(6)
    os.kill(killed.pid, signal.SIGKILL)
    os.kill(crashed.pid, signal.SIGUSR2)
    wait_for(lambda: not (killed.is_running or crashed.is_running))
    assert shell(f"heal {killed.port}") == (
        0,
        "warning: restarted node 5, which another program had ended\n",
    )
    for command in ("heal", "heal 6"):
        code, errors = shell(command)
        assert code == 1
        assert crashed.log().splitlines()[-1] in errors
        assert errors.endswith("restart 6 --name unshared\n")
    with LocalCluster.attach("unshared") as attached:
        assert control_of(attached).get("/cluster")["nodes"][5]["crashed"]
        with pytest.raises(NodeDownError, match="node 6 has crashed"):
            attached.heal()
    assert shell("restart 6 --wait") == shell("heal") == (0, "")


@pytest.mark.parametrize(
    ("method", "arguments", "message"),
    [
        ("lose_reply", {"times": float("inf")}, "times must be an integer"),
        ("kill", {"node": 1, "force": True}, "invalid arguments"),
        ("throttle", {"node": 1, "ms": -1}, "ms must be an integer"),
        ("throttle", {"node": 1, "ms": True}, "ms must be an integer"),
        ("throttle", {"node": 1, "ms": 1e3}, "ms must be an integer"),
        ("inject_error", {"key": "k"}, "invalid arguments"),
        ("inject_error", {"key": "k", "reply": "OK\r\n+OK"}, "must be a single line"),
        ("lose_reply", {"times": 1.5}, "times must be an integer"),
        ("inject_error", {"reply": "LOADING", "node": 1, "slot": "x"}, "slot must be an integer"),
        ("inject_error", {"reply": "LOADING", "node": 1, "slot": 16384}, "slot must be an integer"),
    ],
)
def test_call_rejects_a_fault_that_could_never_fire_or_end(
    cluster: RemoteCluster, method: str, arguments: dict[str, object], message: str
) -> None:
    with pytest.raises(LocalServerError, match=message):
        cluster.post(f"/call/{method}", arguments)


def test_heal_accepts_the_name_of_a_target(cluster: RemoteCluster) -> None:
    for side in ("node:6", ["node:6"]):
        cluster.node_action("throttle", 6, ms=1)
        assert cluster.get("/cluster")["nodes"][5]["fault"] == "throttle"
        cluster.post("/call/heal", {"a": side})
        assert cluster.get("/cluster")["nodes"][5]["fault"] is None


@pytest.mark.posix
def test_fault_on_a_crashed_node_suggests_a_restart(
    local: LocalCluster, cluster: RemoteCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    node = local.node("replica:1")
    os.kill(node.pid, signal.SIGSEGV)
    local.wait_for(lambda: not node.is_running)
    assert cli.main(["kill", str(node.number), "--name", "tested"]) == 1
    assert capsys.readouterr().err.endswith(f"restart {node.number} --name tested\n")
    cluster.node_action("restart", node.number)
    local.wait_for_ok()
