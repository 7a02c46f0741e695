"""Tests for the text and JSON output of `check`, `info` and `call`, and for their connection
options.
"""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
import trustme

from clustrio.tools.dev.server_process import REDIS_SERVER_COMMAND, ServerProcess
from clustrio.tools.local.cluster import LocalCluster, without_relay
from clustrio.tools.local.ports import reserve_port

from ...support.admin_commands import CLUSTER_KINDS, call_once, new_cluster, run_admin, write_keys
from ...support.waiting import LONG_NODE_TIMEOUT_MS

pytestmark = [pytest.mark.slow, pytest.mark.redis_server]


@pytest.fixture(scope="module", params=CLUSTER_KINDS)
def cluster(request: pytest.FixtureRequest) -> Iterator[LocalCluster]:
    with new_cluster(request.param, 3, 1) as cluster:
        write_keys(cluster, 100)
        yield cluster


def test_check_reports_no_problems_for_healthy_cluster(cluster: LocalCluster) -> None:
    host, port = cluster.addresses[0].split(":")
    for args in (
        (f"{host}:{port}",),
        (host, port),
        ("-h", host, "-p", port),
        (f"redis://{host}:{port}",),
    ):
        assert "no problems found" in run_admin("check", *args).assert_exit_code().out
    document = run_admin("check", f"{host}:{port}", "--json", "--cluster-search-multiple-owners")
    assert document.assert_exit_code().document == {
        "command": "check",
        "ok": True,
        "error": None,
        "primaries": [node.address for node in cluster.nodes[:3]],
        "replicas": sorted(node.address for node in cluster.nodes[3:]),
        "covered_slots": 16_384,
        "served_slots": 16384,
        "durable": [],
        "problems": [],
        "warnings": [
            {
                "kind": "one-machine",
                "text": f"all nodes are on machine {host}",
                "nodes": [],
                "slots": "",
            }
        ],
        "single_points_of_failure": [],
        "migrations": [],
    }


def test_check_reports_announced_addresses_instead_of_seed_hostname(cluster: LocalCluster) -> None:
    """A hostname may resolve to every node, so it must not be used as the address of the first node
    that answers.
    """
    document = (
        run_admin("check", f"127.1:{cluster.nodes[0].port}", "--json").assert_exit_code().document
    )
    assert document["primaries"] == [node.address for node in cluster.nodes[:3]]


def test_cluster_info_command_counts_keys_and_slots(cluster: LocalCluster) -> None:
    address = cluster.nodes[5].address
    document = run_admin("info", address, "--json").assert_exit_code().document
    primaries = [row for row in document["nodes"] if row["role"] == "primary"]
    assert document["keys"] == 100 == sum(row["keys"] for row in primaries)
    assert sum(row["slots"] for row in primaries) == 16384
    assert "100 keys in 3 primaries" in run_admin("info", address).assert_exit_code().out


def test_check_reads_cluster_address_from_redis_url_variable(cluster: LocalCluster) -> None:
    extra = {"REDIS_URL": cluster.url}
    assert "no problems found" in run_admin("check", extra=extra).assert_exit_code().out
    assert "no cluster is running" in run_admin("check").assert_exit_code(2).err


def test_cluster_call_runs_command_on_all_nodes_and_prints_each_reply(
    cluster: LocalCluster,
) -> None:
    address = cluster.nodes[0].address
    replies = (
        run_admin("call", address, "ECHO", "a b", "--json").assert_exit_code().document["replies"]
    )
    assert isinstance(replies, list)
    assert [row["reply"] for row in replies] == ["a b"] * 6
    roles = (
        run_admin("call", address, "ROLE", "--json", "--cluster-only-replicas")
        .assert_exit_code()
        .document
    )
    assert [row["reply"][0] for row in roles["replies"]] == ["slave"] * 3
    wrong = run_admin("call", address, "NOSUCH", "--only-primaries").assert_exit_code(1)
    assert wrong.out.count("(error) ERR unknown command") == 3
    assert run_admin("call", address).assert_exit_code(1).err.count("next:") == 1
    assert (
        run_admin("call", "ECHO", "a:b", extra={"REDIS_URL": cluster.url})
        .assert_exit_code()
        .out.count("a:b")
        == 6
    )


def test_cluster_info_does_not_double_count_keys_with_forwarding_enabled() -> None:
    with without_relay(
        LocalCluster(2, 0, node_timeout_ms=LONG_NODE_TIMEOUT_MS, options={"cluster-forward": "yes"})
    ) as forwarding:
        forwarding.client().set("key", "value")
        assert "1 key" in run_admin("info", forwarding.nodes[0].address).assert_exit_code().out


def test_piped_output_has_no_color_unless_force_color_is_set(cluster: LocalCluster) -> None:
    address = cluster.nodes[0].address
    assert "\033" not in run_admin("check", address).assert_exit_code().out
    assert (
        "\033[33m" in run_admin("check", address, extra={"FORCE_COLOR": "1"}).assert_exit_code().out
    )
    both = {"FORCE_COLOR": "1", "NO_COLOR": "1"}
    assert "\033" not in run_admin("check", address, extra=both).assert_exit_code().out


def test_admin_cli_reports_unreachable_node_and_usage_errors_with_hints(
    cluster: LocalCluster,
) -> None:
    lost = run_admin("check", "127.0.0.1:1").assert_exit_code(1)
    assert lost.out == ""
    assert "127.0.0.1:1 does not answer: Connection refused" in lost.err
    assert "next: check that the node is running" in lost.err
    document = json.loads(run_admin("info", "127.0.0.1:1", "--json").assert_exit_code(1).out)
    assert document["ok"] is False
    assert set(document["error"]) == {"text", "next"}
    assert "unknown subcommand 'nonsense'" in run_admin("nonsense").assert_exit_code(2).err
    assert "Usage: clustrio cluster" in run_admin("--help").assert_exit_code().out
    assert "check" in run_admin("help").assert_exit_code().out
    run_admin().assert_exit_code(2)
    run_admin("check", cluster.nodes[0].address, "--nonsense").assert_exit_code(2)


@pytest.mark.parametrize("kind", CLUSTER_KINDS)
def test_admin_cli_reads_password_from_environment_or_arguments(kind: str) -> None:
    with new_cluster(kind, 1) as cluster:
        (node,) = cluster.nodes
        node.call("ACL", "SETUSER", "boss", "on", ">word", "~*", "&*", "+@all")
        node.call("CONFIG", "SET", "requirepass", "secret")
        refused = run_admin("check", node.address).assert_exit_code(1)
        assert "NOAUTH" in refused.err
        assert "next: provide the password with REDISCLI_AUTH" in refused.err
        run_admin("check", node.address, extra={"REDISCLI_AUTH": "secret"}).assert_exit_code()
        run_admin("check", node.address, "-a", "secret").assert_exit_code()
        run_admin("check", node.address, "--user", "boss", "--pass", "word").assert_exit_code()
        run_admin("check", f"redis://boss:word@{node.address}/0").assert_exit_code()
        wrong = run_admin("check", node.address, "--pass", "wrong").assert_exit_code(1)
        assert "next: check --user and the password" in wrong.err
        node.call("AUTH", "secret")


def test_check_reports_server_with_cluster_mode_disabled() -> None:
    with ServerProcess(REDIS_SERVER_COMMAND) as server:
        refused = run_admin("check", f"127.0.0.1:{server.port}").assert_exit_code(1)
        assert "cluster support disabled" in refused.err
        assert "cluster-enabled yes" in refused.err


def test_admin_cli_connects_over_tls_and_verifies_certificates(tmp_path: Path) -> None:
    authority = trustme.CA()
    certificate = authority.issue_cert("localhost", "127.0.0.1")
    authority.cert_pem.write_to_path(str(tmp_path / "ca.pem"))
    certificate.cert_chain_pems[0].write_to_path(str(tmp_path / "cert.pem"))
    certificate.private_key_pem.write_to_path(str(tmp_path / "key.pem"))
    reserved = reserve_port()
    options = {
        "cluster-enabled": "yes",
        "tls-port": str(reserved.port),
        "tls-cert-file": str(tmp_path / "cert.pem"),
        "tls-key-file": str(tmp_path / "key.pem"),
        "tls-ca-cert-file": str(tmp_path / "ca.pem"),
        "tls-auth-clients": "no",
    }
    args = [arg for name, value in options.items() for arg in (f"--{name}", value)]
    try:
        with ServerProcess(REDIS_SERVER_COMMAND, args) as server:
            call_once(server.port, "CLUSTER", "ADDSLOTSRANGE", 0, 16383)
            address = f"127.0.0.1:{reserved.port}"
            trusted = ("--tls", "--cacert", tmp_path / "ca.pem")
            run_admin("info", address, *trusted).assert_exit_code()
            run_admin("info", address, *trusted, "--sni", "localhost").assert_exit_code()
            run_admin("info", address, "--tls", "--insecure").assert_exit_code()
            wrong = run_admin("info", address, *trusted, "--sni", "elsewhere").assert_exit_code(1)
            assert "certificate" in wrong.err.lower()
            run_admin("info", address, "--tls").assert_exit_code(1)
            run_admin("info", address).assert_exit_code(1)
            run_admin("info", address, "--tls", "--cacert", tmp_path / "missing").assert_exit_code(
                2
            )
    finally:
        reserved.release()
