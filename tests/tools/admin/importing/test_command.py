"""`--follow`, `--finish` and `--verify` between single servers."""

import random
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
import trustme

from clustrio.node.platforms import children
from clustrio.tools.admin.importing.marker import FINISH_REQUEST_KEY, decode_marker_untrusted
from clustrio.tools.common.wire import RespConnection, connect
from clustrio.tools.local.ports import reserve_port

from ....support.admin_commands import new_cluster, run_admin
from ....support.engines import REDIS_8_8
from ....support.servers import ServerProcess, start_clustrio
from ....support.slow_link import slow_link
from ....support.waiting import GENEROUS_TIMEOUT_S, wait_for
from .harness import (
    LONG_TIMEOUT_OPTIONS,
    PASSWORD,
    ImportFollower,
    address_of,
    assert_same_contents,
    call,
    dump_contents,
    error_kind_of,
    pipeline,
    populate,
    run_import,
    source_url,
    write_randomly,
)

pytestmark = [pytest.mark.slow, pytest.mark.redis_model]

_LIBRARY = "#!lua name=%s\nredis.register_function('f', function() return 1 end)"
_MARKER_KEY = "{clustrio-import}"


@pytest.fixture
def source() -> Iterator[ServerProcess]:
    with REDIS_8_8.start() as server:
        populate(server, 120)
        yield server


@pytest.fixture
def target() -> Iterator[ServerProcess]:
    with start_clustrio() as server:
        yield server


def has_confirmed_cutover(target: ServerProcess) -> bool:
    marker = decode_marker_untrusted(call(target, "GET", _MARKER_KEY))
    return marker is not None and marker.is_ready_for_cutover


def test_live_import_and_rollback_leave_both_sides_identical(
    source: ServerProcess, target: ServerProcess, seed: int
) -> None:
    url = source_url(source)
    call(source, "FUNCTION", "LOAD", _LIBRARY % "old")
    call(source, "SET", "swapped", 1, database=2)
    run_import(target, "--from", url, "--follow", "--dry-run").assert_exit_code()
    assert call(target, "DBSIZE") == 0
    with ImportFollower(target, url, "--verify") as follower:
        line = follower.wait_for("following")
        assert [*line] == [
            "state",
            "feed",
            "lag_ms",
            "passes",
            "keys_copied",
            "keys_waiting",
            "keys_verified",
        ]
        assert (line["feed"], line["keys_verified"] > 0) == ("tracking", True)
        assert "the target is missing importer" in follower.errors
        call(source, "SWAPDB", 2, 3)
        call(source, "XADD", "stream", "1-1", "a", "b")
        call(source, "SET", "large", "x" * 100_000, database=5)
        follower.catch_up()
        assert call(target, "GET", "swapped", database=3) == b"1"
        assert call(target, "STRLEN", "large", database=5) == 100_000
        write_randomly(source, 120, 300, random.Random(seed))
        # Client tracking reports none of these commands.
        call(source, "XGROUP", "CREATE", "stream", "group", 0)
        call(source, "XREADGROUP", "GROUP", "group", "consumer", "STREAMS", "stream", ">")
        call(source, "FUNCTION", "DELETE", "old")
        call(source, "FUNCTION", "LOAD", _LIBRARY % "new")
        assert follower.finish().keys() == {"command", "ok", "error", "forced", "seconds"}
    assert_same_contents(source, target)
    verification = run_import(target, "--from", url, "--verify").assert_exit_code()
    assert verification.document["keys_different"] == 0
    assert error_kind_of(run_import(target, "--from", url, "--follow")) == "not-empty"
    assert error_kind_of(run_import(target, "--finish")) == "no-import"

    rollback_url = source_url(target)
    refused_rollback = run_import(source, "--from", rollback_url, "--follow", "--replace")
    assert error_kind_of(refused_rollback) == "not-empty"
    call(target, "FLUSHDB", database=3)
    with ImportFollower(source, rollback_url, "--replace", "--yes", "--verify") as follower:
        assert follower.wait_for("following")["feed"] == "tracking"
        write_randomly(target, 120, 300, random.Random(seed))
        follower.finish()
    assert_same_contents(target, source)


def test_import_verify_finds_every_kind_of_difference(
    source: ServerProcess, target: ServerProcess
) -> None:
    call(source, "FLUSHALL")
    many = [*range(1200)]
    differences: dict[str, list[tuple[object, ...]]] = {
        "string": [("SETRANGE", "string", 1 << 20, "y")],
        "ttl": [("PEXPIRE", "ttl", 10**8)],
        "list": [("LSET", "list", 1100, "other")],
        "set": [("SREM", "set", 7), ("SADD", "set", "other")],
        "zset": [("ZINCRBY", "zset", 0.5, 1199)],
        "hash": [("HPEXPIRE", "hash", 10**8, "FIELDS", 1, 1000)],
        "stream": [("XACK", "stream", "group", "600-0")],
        "array": [("ARSET", "array", 1100, "other")],
        "missing": [("DEL", "missing")],
        "extra": [("SET", "extra", 1)],
    }
    for server in (source, target):
        call(server, "MSET", "string", "x" * (2 << 20), "ttl", 1, "missing", 1)
        call(server, "RPUSH", "list", *many)
        call(server, "SADD", "set", *many)
        call(server, "ARSET", "array", 0, *many)
        call(server, "ARSET", "array", 2**64 - 1 - 336, *many[:336])
        call(server, "ZADD", "zset", *many)
        call(server, "HSET", "hash", *many)
        pipeline(server.port, [("XADD", "stream", f"{n}-0", "a", n) for n in range(1, 601)])
        call(server, "XGROUP", "CREATE", "stream", "group", 0)
        call(server, "XREADGROUP", "GROUP", "group", "consumer", "STREAMS", "stream", ">")
    # Different payloads for the same values are not a difference.
    call(source, "CONFIG", "SET", "rdbcompression", "no")
    options = ("--from", source_url(source), "--verify")
    assert run_import(target, *options).assert_exit_code().document["keys_verified"] == 9
    pipeline(target.port, [command for commands in differences.values() for command in commands])
    call(target, "SET", "elsewhere", 1, database=1)
    document = run_import(target, *options).assert_exit_code(1).document
    expected = {(1, "elsewhere"), *((0, key) for key in differences)}
    assert {(row["db"], row["key"]) for row in document["different"]} == expected
    assert document["keys_different"] == len(expected)


def test_import_follower_keeps_running_after_finish_times_out(
    source: ServerProcess, target: ServerProcess
) -> None:
    with ImportFollower(target, source_url(source)) as follower:
        follower.wait_for("following")
        with follower.frozen():
            assert error_kind_of(run_import(target, "--finish", "--timeout", 0.2)) == "not-in-sync"
        call(source, "FLUSHALL")
        call(source, "SET", "later", 1)
        follower.catch_up()
        assert sorted(call(target, "KEYS", "*")) == [b"later", _MARKER_KEY.encode()]
        assert children.stop(follower.process.pid)
        assert error_kind_of(follower.result()) == "interrupted"
        call(source, "RENAME", "later", "renamed")
        follower.start()
        follower.finish()
    assert_same_contents(source, target)


def test_frozen_import_follower_resyncs_but_cannot_write_after_forced_finish(
    source: ServerProcess, target: ServerProcess
) -> None:
    call(source, "CONFIG", "SET", "client-output-buffer-limit", "pubsub 1mb 0 0")
    with ImportFollower(target, source_url(source)) as follower:
        follower.wait_for("following")
        with follower.frozen():

            def is_disconnected() -> bool:
                name = "x" * 500_000
                pipeline(source.port, [("SET", name, 1), ("DEL", name)])
                return not call(source, "CLIENT", "LIST", "TYPE", "pubsub")

            wait_for(is_disconnected)
            call(source, "SET", "unannounced", 1)
        wait_for(lambda: call(target, "EXISTS", "unannounced"))
        with follower.frozen():
            call(source, "SET", "key", "old")
            assert (
                run_import(target, "--finish", "--force", "--yes")
                .assert_exit_code()
                .document["forced"]
            )
            assert b"name=clustrio-import:" not in call(target, "CLIENT", "LIST")
            call(target, "SET", "key", "new")
        assert error_kind_of(follower.result()) == "marker-gone"
    assert call(target, "GET", "key") == b"new"


def test_import_copies_no_function_libraries_after_confirming_cutover(
    source: ServerProcess, target: ServerProcess
) -> None:
    with ImportFollower(target, source_url(source)) as follower:
        follower.wait_for("following")
        # These are the first steps of a `--finish` that can't close the follower's connections.
        call(target, "SET", FINISH_REQUEST_KEY, "token")
        wait_for(lambda: has_confirmed_cutover(target))
        with follower.frozen():
            call(target, "DEL", _MARKER_KEY)
            call(target, "FUNCTION", "LOAD", _LIBRARY % "new")
            call(source, "FUNCTION", "LOAD", _LIBRARY % "old")
        follower.result().assert_exit_code()
    assert call(target, "FUNCTION", "LIST", "LIBRARYNAME", "new")


@pytest.mark.parametrize("options", [(), ("--force", "--yes")])
def test_finished_import_refuses_restart_even_if_target_keys_were_deleted(
    source: ServerProcess, target: ServerProcess, options: tuple[str, ...]
) -> None:
    url = source_url(source)
    with ImportFollower(target, url) as follower:
        follower.wait_for("following")
        run_import(target, "--finish", "--timeout", 200, *options).assert_exit_code()
        follower.result()
    call(target, "DEL", *call(target, "KEYS", "*"))
    restart = ("--from", url, "--follow", "--dry-run")
    assert error_kind_of(run_import(target, *restart)) == "not-empty"
    run_import(target, *restart, "--replace").assert_exit_code()
    call(target, "FLUSHALL")
    run_import(target, *restart).assert_exit_code()


def test_import_copies_consumer_created_by_blocked_xreadgroup(
    source: ServerProcess, target: ServerProcess
) -> None:
    call(source, "XGROUP", "CREATE", "stream", "group", "$", "MKSTREAM")
    with (
        ImportFollower(target, source_url(source)) as follower,
        closing(RespConnection(connect("127.0.0.1", source.port, GENEROUS_TIMEOUT_S))) as reader,
    ):
        follower.wait_for("following")
        reader.send(("XREADGROUP", "GROUP", "group", "idle", "BLOCK", 0, "STREAMS", "stream", ">"))
        wait_for(lambda: call(source, "XINFO", "CONSUMERS", "stream", "group"))
        follower.finish()
    assert call(target, "XINFO", "CONSUMERS", "stream", "group")


@pytest.mark.parametrize("finishes_immediately", [False, True])
def test_import_follows_new_server_behind_same_source_address(
    source: ServerProcess, target: ServerProcess, finishes_immediately: bool
) -> None:
    ports = [source.port]
    with REDIS_8_8.start() as successor, slow_link(lambda: ports[-1]) as port:
        populate(successor, 120)
        call(successor, "SET", "later", 1)
        source_url(successor)
        with ImportFollower(target, source_url(source, port=port)) as follower:
            follower.catch_up()
            ports.append(successor.port)
            if finishes_immediately:
                call(target, "SET", FINISH_REQUEST_KEY, "token")
                wait_for(lambda: has_confirmed_cutover(target))
                assert call(target, "GET", "later") == b"1"
            wait_for(lambda: call(target, "GET", "later"))
            follower.finish()
        assert_same_contents(successor, target)


def test_import_loses_no_changes_after_config_resetstat_on_source(
    source: ServerProcess, target: ServerProcess
) -> None:
    call(source, "XADD", "stream", "1-1", "a", "b")
    with ImportFollower(target, source_url(source)) as follower:
        follower.wait_for("following")
        # Only the command statistics reveal XGROUP.
        commands = [("XGROUP", "CREATE", "stream", "group", 0), ("CONFIG", "RESETSTAT")]
        assert pipeline(source.port, commands) == [b"OK", b"OK"]
        follower.catch_up()
        follower.finish()
    assert_same_contents(source, target)


@pytest.mark.parametrize("hides_flush", [False, True])
def test_import_recopies_keys_flushed_from_target(
    source: ServerProcess, target: ServerProcess, hides_flush: bool
) -> None:
    call(source, "SET", "key", 1, database=1)
    with ImportFollower(target, source_url(source)) as follower:
        follower.catch_up()
        # The marker is in database 0, so it survives.
        pipeline(target.port, [("FLUSHDB",), *[("CONFIG", "RESETSTAT")] * hides_flush], database=1)
        follower.finish()
    assert_same_contents(source, target)


@pytest.mark.parametrize("variable", ["CLUSTRIO_SOURCE_PASSWORD", "CLUSTRIO_SOURCE_PASSWORD_FILE"])
def test_import_reads_source_password_from_environment(
    source: ServerProcess, target: ServerProcess, variable: str, tmp_path: Path
) -> None:
    source_url(source)
    call(source, "ACL", "SETUSER", "default", "off")
    (path := tmp_path / "password").write_text(f"{PASSWORD}\n")
    arguments = ["import", address_of(target), "--from", address_of(source), *LONG_TIMEOUT_OPTIONS]
    arguments += ["--from-user", "importer", "--follow", "--dry-run"]
    run_admin(*arguments).assert_exit_code(1)
    run_admin(
        *arguments, extra={variable: str(path) if "FILE" in variable else PASSWORD}
    ).assert_exit_code()


def test_import_copies_empty_key_name_or_warns_if_acl_hides_it(target: ServerProcess) -> None:
    with start_clustrio() as source:
        # This pattern matches every name except the empty one.
        url = source_url(source, "resetkeys", "%R~*")
        dry_run = run_import(target, "--from", url, "--follow", "--dry-run").assert_exit_code()
        assert "~*" in dry_run.err
        with ImportFollower(target, source_url(source)) as follower:
            follower.wait_for("following")
            call(source, "SET", "", "value")
            follower.finish()
            assert "~*" not in follower.errors
    assert call(target, "GET", "") == b"value"


def test_import_redacts_password_echoed_in_server_error(target: ServerProcess) -> None:
    with REDIS_8_8.start("--rename-command", "AUTH", "other") as source:
        result = run_import(target, "--from", f"user:secret@{address_of(source)}", "--follow")
    assert error_kind_of(result) == "refused"
    assert "secret" not in result.out + result.err


def test_second_import_follower_replaces_first(
    source: ServerProcess, target: ServerProcess
) -> None:
    url = source_url(source)
    with ImportFollower(target, url) as first, ExitStack() as stack:
        first.wait_for("following")
        with first.frozen():
            second = stack.enter_context(ImportFollower(target, url))
            second.wait_for("following")
        assert error_kind_of(first.result()) == "marker-gone"
        second.finish()


def test_import_stops_without_erasing_target_if_source_restarts_empty(
    target: ServerProcess,
) -> None:
    with new_cluster("redis", 1) as source:
        source.nodes[0].call("CONFIG", "SET", "save", "")
        populate(source, 120)
        expected = dump_contents(source)
        with ImportFollower(target, address_of(source)) as follower:
            follower.wait_for("following")
            source.kill(1)
            follower.wait_for("reconnecting")
            source.restart(1).call("PING")
            assert error_kind_of(follower.result()) == "source-lost-keys"
            # A cache soon has as many keys as before.
            source.wait_for_ok(120)
            populate(source, 240)
            follower.start()
            assert error_kind_of(follower.result()) == "source-lost-keys"
    run_import(target, "--finish", "--force", "--yes").assert_exit_code()
    assert dump_contents(target) == expected


@pytest.mark.parametrize("rule", ["-client", "-subscribe"])
def test_import_falls_back_to_scanning_without_client_tracking(
    source: ServerProcess, target: ServerProcess, rule: str
) -> None:
    with ImportFollower(target, source_url(source, rule, "-memory")) as follower:
        assert follower.wait_for("following")["feed"] == "scan"
        write_randomly(source, 120, 300, random.Random(1))
        follower.finish()
    assert_same_contents(source, target)


def test_failed_import_reports_matching_error_kind(
    source: ServerProcess, target: ServerProcess
) -> None:
    url = source_url(source)

    def failure(source_address: str = url) -> str:
        result = run_import(target, "--from", source_address, "--follow", "--replace", "--yes")
        assert "cret" not in result.out + result.err
        return f"{error_kind_of(result)}: {result.err}"

    assert failure("127.0.0.1:1").startswith("unreachable")
    assert failure("invalid..name:1").startswith("unreachable")
    assert failure(url.replace("se%40", "wrong")).startswith("refused")
    assert failure(address_of(target)).startswith("loop")
    call(source, "SET", _MARKER_KEY, 1)
    assert failure().startswith("loop")
    call(source, "DEL", _MARKER_KEY)
    with start_clustrio("--databases", "1") as small:
        call(source, "SET", "key", 1, database=1)
        assert error_kind_of(run_import(small, "--from", url, "--follow")) == "database"
        assert call(small, "DBSIZE") == 0
    assert failure(source_url(source, "-dump")).startswith("refused")
    source_url(source)

    call(source, "SET", "big", random.Random(1).randbytes(3 << 20))
    call(target, "CONFIG", "SET", "proto-max-bulk-len", "1mb")
    for rule in ("-config", "+config"):
        call(target, "ACL", "SETUSER", "default", rule)
        text = failure()
        assert (text.startswith("too-large"), "'big'" in text) == (True, True), text
    call(source, "DEL", "big")
    call(target, "CONFIG", "SET", "maxmemory", 1)
    assert failure().startswith("target-full")


def test_import_fails_if_target_evicts_keys_or_rejects_data_type(
    source: ServerProcess, target: ServerProcess
) -> None:
    call(target, "JSON.SET", "document", "$", "{}")
    options = ("--from", address_of(target), "--follow", "--replace", "--yes")
    result = run_import(source, *options)
    assert (error_kind_of(result), "'document'" in result.err) == ("refused", True)
    call(target, "FLUSHALL")
    pipeline(target.port, [("SET", number, "x" * 50_000, "EX", 9999) for number in range(400)])
    call(source, "CONFIG", "SET", "maxmemory", "12mb", "maxmemory-policy", "volatile-random")
    assert error_kind_of(run_import(source, *options)) == "target-full"


@pytest.mark.nightly
@pytest.mark.skipif(not Path("/proc/self/status").exists(), reason="needs Linux")
def test_import_follower_memory_stays_bounded_with_large_values(source: ServerProcess) -> None:
    call(source, "CONFIG", "SET", "rdbcompression", "no")
    pipeline(source.port, [("SETRANGE", f"large:{n}", 2 << 20, "x") for n in range(100)])
    # Without MEMORY USAGE, all of these keys are requested in one batch.
    with (
        REDIS_8_8.start() as target,
        ImportFollower(target, source_url(source, "-memory")) as follower,
    ):
        follower.wait_for("following")
        status = Path(f"/proc/{follower.process.pid}/status").read_text()
        assert int(status.split("VmHWM:")[1].split()[0]) < 200_000
        assert call(target, "STRLEN", "large:99") == (2 << 20) + 1


@pytest.mark.nightly
def test_import_works_with_tls_source_and_slow_link_to_target(
    target: ServerProcess, tmp_path: Path
) -> None:
    authority = trustme.CA()
    identity = str(tmp_path / "node.pem")
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    authority.issue_cert("localhost").private_key_and_cert_chain_pem.write_to_path(identity)
    with ExitStack() as stack:
        reserved = reserve_port()
        stack.callback(reserved.release)
        options = f"--tls-cert-file {identity} --tls-key-file {identity} --tls-auth-clients no"
        source = stack.enter_context(
            start_clustrio(*options.split(), "--tls-port", str(reserved.port))
        )
        call(source, "SET", "big", random.Random(1).randbytes(3 << 20))
        url = source_url(source, port=reserved.port).replace("redis:", "rediss:")
        assert error_kind_of(run_import(target, "--from", url, "--verify")) == "unreachable"
        slow = f"127.0.0.1:{stack.enter_context(slow_link(target.port))}"
        with ImportFollower(slow, url, "--cacert", tmp_path / "ca.pem") as follower:
            follower.wait_for("following")
            follower.finish()
        assert_same_contents(source, target)


def test_restore_loads_plain_rdb_file_or_directory_of_rdb_files(
    source: ServerProcess, tmp_path: Path
) -> None:
    write_randomly(source, 120, 600, random.Random(1))
    call(source, "FUNCTION", "LOAD", _LIBRARY % "library")
    call(source, "SAVE")
    with new_cluster("clustrio", 2, node_timeout_ms=60_000) as cluster, REDIS_8_8.start() as other:
        run_admin(
            "restore", address_of(cluster), source.directory / "dump.rdb", "--yes"
        ).assert_exit_code()
        assert_same_contents(source, cluster)
        # The export of a cluster is a directory with one file for each shard.
        for server in (other, source):
            call(server, "SET", "second shard", 1)
        call(other, "SAVE")
        for number, server in enumerate((source, other)):
            (server.directory / "dump.rdb").rename(tmp_path / f"export-{number}.rdb")
        run_admin("restore", address_of(cluster), tmp_path, "--replace", "--yes").assert_exit_code()
        assert_same_contents(source, cluster)


@pytest.mark.parametrize(
    "options",
    [
        "",
        "--follow",
        "--force",
        "--finish --from host:1",
        "--from host:1 --verify --replace",
        "--from host:1 --follow --from-db 0",
        "--from redis://user:secret@host:1/2 --follow",
        "--from redis://secret@host:1 --follow",
        "--from redis://host:1?password=secret --follow",
        "--from tls://:secret@host:1 --follow",
        "--form redis://user:secret@host:1 --follow",
        "--fro=redis://user:secret@host:1 --follow",
    ],
)
def test_import_rejects_invalid_options_without_printing_password(options: str) -> None:
    assert "secret" not in run_admin("import", "host:2", *options.split()).assert_exit_code(2).err


def test_one_time_import_warns_that_the_source_receives_the_password(source: ServerProcess) -> None:
    with new_cluster("clustrio", primaries=1) as cluster:
        (node,) = cluster.nodes
        arguments = ("import", node.address, "--from", address_of(source), "--dry-run")
        assert "password" not in run_admin(*arguments).assert_exit_code().err
        node.call("CONFIG", "SET", "requirepass", "secret")
        result = run_admin(*arguments, extra={"REDISCLI_AUTH": "secret"}).assert_exit_code()
        assert "the source will receive the cluster's password" in result.err
