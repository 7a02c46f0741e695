"""Tests for `diff` and `sync`, which compare and align users, settings and functions across
nodes.
"""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from clustrio.tools.admin.connection import Connection
from clustrio.tools.admin.settings import Difference, find_differences, read_cluster_wide_config
from clustrio.tools.common.wire import Reply
from clustrio.tools.dev.server_process import CLUSTRIO_SERVER_COMMAND, ServerProcess
from clustrio.tools.local.cluster import LocalCluster

from ...support.admin_commands import CLUSTER_KINDS, call_once, new_cluster, run_admin
from ...support.servers import start_clustrio

_LIBRARY = "#!lua name=stock\nredis.register_function('count', function() return 7 end)"


@pytest.fixture(scope="module", params=CLUSTER_KINDS)
def cluster(request: pytest.FixtureRequest) -> Iterator[LocalCluster]:
    with new_cluster(request.param, primaries=2, replicas=1, node_timeout_ms=8000) as cluster:
        yield cluster


@pytest.mark.ci_cases("clustrio")
@pytest.mark.slow
@pytest.mark.redis_server
def test_sync_fixes_user_setting_and_function_differences_found_by_diff(
    cluster: LocalCluster,
) -> None:
    first, second = cluster.nodes[0], cluster.nodes[1]
    address = first.address
    run_admin("diff", address).assert_exit_code()
    first.call("ACL", "SETUSER", "alice", "on", ">secret", "~app:*", "(~log:* +get)", "+@read")
    first.call("CONFIG", "SET", "maxmemory", "100mb")
    first.call("FUNCTION", "LOAD", _LIBRARY)
    second.call("ACL", "SETUSER", "old", "on")
    different = run_admin("diff", address, "--json").assert_exit_code(1).document["differences"]
    found = {(row["node"], row["kind"], row["name"]) for row in different}
    for node in cluster.nodes[1:]:
        assert {(node.address, "user", "alice"), (node.address, "setting", "maxmemory")} <= found
    assert (second.address, "user", "old") in found
    # Functions are only compared between primaries.
    assert [row["node"] for row in different if row["kind"] == "function"] == [second.address]
    problems = run_admin("check", address, "--json").assert_exit_code(1).document["problems"]
    assert [row["kind"] for row in problems] == ["users", "functions"]
    assert "alice, old" in problems[0]["text"]
    shown = run_admin("diff", address).assert_exit_code(1)
    assert "secret" not in shown.out
    assert (
        run_admin("sync", address, "--dry-run", "--json").assert_exit_code().document["differences"]
        == different
    )
    assert "needs confirmation" in run_admin("sync", address).assert_exit_code(1).err
    _, _, advice = shown.err.partition("next: clustrio cluster ")
    assert "all nodes now match" in run_admin(*advice.split(), "--yes").assert_exit_code().out
    run_admin("diff", second.address).assert_exit_code()
    run_admin("check", address).assert_exit_code()
    assert second.call("FCALL", "count", 0) == 7
    assert second.call("ACL", "DRYRUN", "alice", "GET", "log:1") == b"OK"
    assert second.call("ACL", "GETUSER", "old") is None


@pytest.mark.slow
def test_sync_and_set_timeout_fail_if_a_node_cannot_save_its_file(tmp_path: Path) -> None:
    config = tmp_path / "etc" / "node.conf"
    config.parent.mkdir()
    config.write_text("cluster-enabled yes\n")
    with (
        start_clustrio("--cluster-enabled", "yes") as plain,
        ServerProcess([*CLUSTRIO_SERVER_COMMAND, str(config)], []) as saving,
    ):
        first, second = (f"127.0.0.1:{server.port}" for server in (plain, saving))
        run_admin("create", first, second, "--yes").assert_exit_code()
        rows = run_admin("set-timeout", first, 9000, "--json").assert_exit_code().document["nodes"]
        assert [row["saved"] for row in rows] == [False, True]

        # Unlike a read-only directory, this also stops root.
        shutil.rmtree(config.parent)
        assert "CONFIG REWRITE" in run_admin("set-timeout", first, 8000).assert_exit_code(1).out
        call_once(plain.port, "CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
        failed = run_admin("sync", first, "--yes").assert_exit_code(1)
        assert "all nodes now match" not in failed.out
        assert failed.out.endswith(f"-p {saving.port} CONFIG REWRITE\n")
        # Functions aren't stored in that file.
        call_once(plain.port, "FUNCTION", "LOAD", _LIBRARY)
        run_admin("sync", first, "--yes").assert_exit_code()


class _ConfigStubConnection(Connection):
    """A fake connection that replies to CONFIG GET with fixed settings."""

    def __init__(self, **settings: str) -> None:
        self._settings = settings

    def call_list(self, *_: object) -> list[Reply]:
        return [word.encode() for pair in self._settings.items() for word in pair]

    def info(self, *_: str) -> dict[str, str]:
        return {}


@pytest.mark.slow
def test_diff_ignores_size_that_both_nodes_compute_automatically() -> None:
    with new_cluster("clustrio", primaries=1, replicas=1, node_timeout_ms=8000) as cluster:
        first = cluster.nodes[0]

        def different_names() -> list[str]:
            result = run_admin("diff", first.address, "--json").assert_exit_code(1)
            return [row["name"] for row in result.document["differences"]]

        first.call("CONFIG", "SET", "maxmemory", "8gb")
        assert different_names() == ["maxmemory"]
        first.call("CONFIG", "SET", "repl-backlog-size", "5mb")
        assert different_names() == ["maxmemory", "repl-backlog-size"]


def test_diff_ignores_node_specific_settings() -> None:
    own = {"port": "1", "daemonize": "yes", "databases": "16", "bio-cpulist": "1"}
    found = read_cluster_wide_config(_ConfigStubConnection(**own, hz="10"), ["setting"])
    assert found == {"setting": {"hz": "10"}}


def test_diff_compares_all_users_but_only_settings_both_nodes_have() -> None:
    expected = {"setting": {"hz": "10", "ours": "1"}, "user": {"a": "on"}}
    found = {"setting": {"hz": "20", "theirs": "1"}, "user": {"b": "on"}}
    assert find_differences(expected, found) == [
        Difference("setting", "hz", "10", "20"),
        Difference("user", "a", "on", None),
        Difference("user", "b", None, "on"),
    ]


def test_diff_redacts_passwords_and_truncates_password_hashes() -> None:
    assert Difference("setting", "masterauth", "x", "").format_value("x") == "(secret)"
    rules = f"on #{'0123456789abcdef' * 4} ~* +@all"
    assert Difference("user", "a", rules, None).format_value(rules) == "on #01234567... ~* +@all"
