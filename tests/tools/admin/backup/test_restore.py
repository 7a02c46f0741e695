"""Tests that `restore` either loads all data or fails."""

import json
import random
import re
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from clustrio.node.formats.rdb import opcodes
from clustrio.node.formats.rdb.lengths import encode_length, encode_string
from clustrio.tools.admin import cli, key_restore
from clustrio.tools.admin.key_restore import KeyRestorer
from clustrio.tools.admin.rdb_reader import RdbFile, RdbKey
from clustrio.tools.local.cluster import LocalCluster, without_relay

from ....support.admin_commands import run_admin
from ....support.memory_node import MemoryNode
from ....support.rdb.harness import build_snapshot, metadata_field
from ....support.waiting import LONG_NODE_TIMEOUT_MS, wait_for
from .harness import LIBRARY, call_in_database, flush_keys_and_functions

pytestmark = pytest.mark.slow

EXTENSION = """
from clustrio.extension import OK, Call, command, set_metadata

@command("RULES.SET rule:string", "write metadata")
def set_rule(call: Call, rule: bytes):
    "Store a rule."
    set_metadata(b"rule", [b"RULES.SET", rule], rule)
    return OK
"""


@pytest.mark.parametrize("option", ['"name=shop"', 'name=s"hop"', 'name="\\x73hop"'])
def test_restore_detects_function_library_conflict_despite_quoted_name(
    cluster: LocalCluster, tmp_path: Path, option: str
) -> None:
    first = cluster.nodes[0]
    path = tmp_path / "dump.rdb"
    first.call("FUNCTION", "LOAD", LIBRARY.format(1))
    code = LIBRARY.format(2).replace("name=shop", option).encode()
    path.write_bytes(build_snapshot(b"\xf5" + encode_string(code, False), b"\x00\x01c\x01x"))
    error = run_admin("restore", first.address, path, "--yes").assert_exit_code(1).err
    assert "a different library 'shop'" in error
    assert first.call("FCALL", "answer", 0) == 1


def test_restore_loads_values_larger_than_maxmemory_clients(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    first = cluster.nodes[0]
    path = tmp_path / "dump.rdb"
    value = random.Random(1).randbytes(3 << 20)
    path.write_bytes(build_snapshot(b"\x00\x03{b}" + encode_string(value, False)))
    first.call("CONFIG", "SET", "maxmemory-clients", "1mb")
    try:
        run_admin("restore", first.address, path, "--yes").assert_exit_code()
    finally:
        first.call("CONFIG", "SET", "maxmemory-clients", 0)
    assert first.call("STRLEN", "{b}") == len(value)


@pytest.mark.parametrize(
    "text", [b"ACL SETUSER backdoor on >x ~* +@all", b"FLUSHALL", b"_ft.change EMPTY fruit"]
)
def test_restore_rejects_metadata_commands_outside_allowlist(
    cluster: LocalCluster, tmp_path: Path, text: bytes
) -> None:
    first = cluster.nodes[0]
    path = tmp_path / "dump.rdb"
    path.write_bytes(build_snapshot(metadata_field(*text.split()), b"\x00\x01c\x01x"))
    refused = run_admin("restore", first.address, path, "--yes").assert_exit_code(1)
    assert "not allowed" in refused.err
    assert (first.call("DBSIZE"), first.call("ACL", "USERS")) == (1, [b"default"])


def test_restore_shows_commands_and_warnings_before_confirmation_prompt(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    first = cluster.nodes[0]
    path = tmp_path / "dump.rdb"
    index = metadata_field(*b"_FT.CHANGE CREATE 1 fruit\x1b SCHEMA name TAG".split())
    library = b"\xf5" + encode_string(LIBRARY.format(42).encode(), False)
    path.write_bytes(build_snapshot(index, library, b"\xf1\x00\x01c\x01x", version=b"0017"))
    asked = run_admin("restore", first.address, path).assert_exit_code(1)
    assert "continue?" in asked.err
    assert "FT.CREATE 'fruit\\x1b' SCHEMA name TAG" in asked.out
    assert asked.out.count("FUNCTION LOAD REPLACE <library 'shop'") == 1
    assert "NO-EVICT flag of 1 key" in asked.out
    assert first.call("FT._LIST") == []


def test_restore_replays_extension_metadata_commands(tmp_path: Path) -> None:
    extension = tmp_path / "rules.py"
    path = tmp_path / "dump.rdb"
    extension.write_text(EXTENSION)
    path.write_bytes(build_snapshot(metadata_field(b"RULES.SET", b"strict"), b"\x00\x01c\x01x"))
    options = {"extension": str(extension)}
    with without_relay(LocalCluster(1, 0, mode="processes", seed=1, options=options)) as cluster:
        (node,) = cluster.nodes
        restored = run_admin("restore", node.address, path, "--yes", "--json").assert_exit_code()
        assert restored.document["commands"] == ["RULES.SET strict"]
        assert "cmdstat_rules.set" in node.info("commandstats")


def test_restore_does_not_read_files_outside_backup_directory(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    directory = tmp_path / "backup"
    (directory / "subdirectory").mkdir(parents=True)
    (tmp_path / "other.rdb").write_bytes(build_snapshot(b"\x00\x01c\x01x"))
    row = {"name": "/../../other", "slots": [[0, 16383]]}
    (directory / "nodes.json").write_text(json.dumps([row]))
    refused = run_admin("restore", cluster.nodes[0].address, directory, "--yes").assert_exit_code(1)
    assert "is missing" in refused.err


def test_restore_recreates_keys_ttls_search_indexes_and_functions(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    first, last = cluster.nodes
    call_in_database(first, 1, "SET", "b", "one", "PXAT", 2**42)
    last.call("JSON.SET", "{a}json", "$", "[1]")
    last.call("HSET", "{a}hash", "name", "apple", "price", 5)
    last.call("HPEXPIREAT", "{a}hash", 2**42, "FIELDS", 1, "price")
    first.call("FT.CREATE", "gone", "SCHEMA", "name", "TAG")
    first.call("FT.DROPINDEX", "gone")
    first.call("FT.CREATE", "fruit", "SKIPINITIALSCAN", "SCHEMA", "price", "NUMERIC")
    first.call("FT.ALTER", "fruit", "SCHEMA", "ADD", "name", "TEXT")
    first.call("FT.ALIASADD", "food", "fruit")
    last.call("FUNCTION", "LOAD", LIBRARY.format(42))
    saved = run_admin("backup", first.address, tmp_path, "--json").assert_exit_code().document
    assert [file["keys"] for file in saved["files"]] == [2, 3]

    def check(*options: str) -> None:
        restored = run_admin(
            "restore", first.address, tmp_path, "--yes", "--json", *options
        ).assert_exit_code()
        assert restored.document["keys"] == 5
        assert call_in_database(first, 1, "PEXPIRETIME", "b") == 2**42
        assert first.call("GET", "b") == b"1"
        assert last.call("JSON.GET", "{a}json") == b"[1]"
        assert last.call("HPEXPIRETIME", "{a}hash", "FIELDS", 1, "price") == [2**42]
        assert first.call("FT._LIST") == [b"fruit"]
        assert first.call("FT.SEARCH", "food", "apple", "NOCONTENT") == [1, b"{a}hash"]
        assert first.call("FCALL", "answer", 0) == 42

    flush_keys_and_functions(cluster)
    check()
    # Nodes remember that this index was dropped.
    first.call("FT.DROPINDEX", "fruit")
    first.call("FT.CREATE", "fruit", "SCHEMA", "colour", "TAG")
    first.call("FUNCTION", "LOAD", "REPLACE", LIBRARY.format(0))
    run_admin("restore", first.address, tmp_path, "--yes", "--skip-existing").assert_exit_code()
    assert first.call("FCALL", "answer", 0) == 0
    check("--replace")
    flush_keys_and_functions(cluster)
    first.call("FT.CREATE", "fruit", "SCHEMA", "colour", "TAG")
    refused = run_admin("restore", first.address, tmp_path, "--yes").assert_exit_code(1)
    assert "the index 'fruit'" in refused.err
    assert (first.call("DBSIZE"), first.call("FUNCTION", "LIST")) == (0, [])


@pytest.mark.parametrize("flaw", ["exists", "cut", "other", "missing", "count", "manifest", "type"])
def test_restore_rejects_corrupt_backup_or_existing_key_before_writing(
    cluster: LocalCluster, tmp_path: Path, flaw: str
) -> None:
    first, last = cluster.nodes
    run_admin("backup", first.address, tmp_path).assert_exit_code()
    flush_keys_and_functions(cluster)
    manifest = tmp_path / "nodes.json"
    rows = json.loads(manifest.read_text())
    file = tmp_path / rows[1]["file"]
    match flaw:
        case "exists":
            last.call("SET", "a", 0)
        case "cut":
            file.write_bytes(file.read_bytes()[:-3])
        case "other":
            # A valid file of the same size, because zeros mean that it has no checksum of its own.
            file.write_bytes(file.read_bytes()[:-8] + bytes(8))
        case "missing":
            file.unlink()
        case "count":
            manifest.write_text(json.dumps([rows[0], {**rows[1], "keys": 2}]))
        case "manifest":
            manifest.write_text(manifest.read_text()[:-9])
        case _:
            value = bytes([opcodes.MODULE_2]) + encode_string(b"a", False) + encode_length(1 << 60)
            file.write_bytes(b"REDIS0009" + value + b"\x00\xff" + bytes(8))
    if flaw in ("cut", "type"):
        # Imitate a backup from redis-cli, which doesn't record sizes or checksums.
        del rows[1]["bytes"], rows[1]["sha256"]
        manifest.write_text(json.dumps(rows))
    refused = run_admin("restore", first.address, tmp_path, "--yes").assert_exit_code(1)
    assert "Traceback" not in refused.err
    assert first.call("DBSIZE") == 0


def test_restore_fails_if_restored_keys_are_evicted(cluster: LocalCluster, tmp_path: Path) -> None:
    first = cluster.nodes[0]
    for number in range(40):
        first.call("SET", f"{{b}}{number}", "x" * 100_000)
    run_admin("backup", first.address, tmp_path).assert_exit_code()
    flush_keys_and_functions(cluster)
    # A larger backlog would still hold the values, and count toward the limit below.
    first.call("CONFIG", "SET", "repl-backlog-size", "1mb")
    limit = int(first.info("memory")["used_memory"]) + 1_000_000
    first.call("CONFIG", "SET", "maxmemory", limit, "maxmemory-policy", "allkeys-random")
    try:
        refused = run_admin("restore", first.address, tmp_path, "--yes").assert_exit_code(1)
        assert "missing" in refused.err
    finally:
        first.call("CONFIG", "SET", "maxmemory", 0, "maxmemory-policy", "noeviction")


def test_resumed_restore_waits_until_replicas_have_keys_of_first_attempt(tmp_path: Path) -> None:
    path = tmp_path / "dump.rdb"
    path.write_bytes(build_snapshot(b"\x00\x01c\x01x"))
    options = {"cluster-await-restore": "yes"}
    with LocalCluster(
        1, 1, join=True, formed=False, options=options, node_timeout_ms=LONG_NODE_TIMEOUT_MS
    ) as cluster:
        cluster.wait_for_shape()
        primary = cluster.primary_of("c")
        (replica,) = cluster.replicas_of(primary)
        primary.wait_for_replicas()
        # The first command of a test run can take longer to start than the delay below.
        run_admin("restore", primary.address, path, "--dry-run").assert_exit_code()
        cluster.slow(primary, latency_ms=2000, peers=replica)
        primary.call("CLUSTER", "RESTORE", "BEGIN")
        primary.call("SET", "c", "x")
        run_admin("restore", primary.address, path, "--skip-existing", "--yes").assert_exit_code()
        assert replica.call("DBSIZE") == 1


def string_item(name: bytes, value: bytes = b"x") -> bytes:
    return b"\x00" + encode_string(name, False) + encode_string(value, False)


#: Enough keys for several batches, which all belong to the first node.
FILLER = b"".join(string_item(b"{b}%d" % number, bytes(200)) for number in range(3000))


def json_item(name: bytes, text: bytes) -> bytes:
    """Return a well-formed module value, which only a node can tell from valid JSON."""
    node = MemoryNode()
    node.call("JSON.SET", "key", "$", "[1]")
    payload = node.call("DUMP", "key")
    assert isinstance(payload, bytes)
    body = payload[1:-10]
    assert encode_string(b"[1]", False) in body
    body = body.replace(encode_string(b"[1]", False), encode_string(text, False))
    return bytes([opcodes.MODULE_2]) + encode_string(name, False) + body


@pytest.mark.parametrize("with_checksum", [True, False])
@pytest.mark.parametrize(
    ("flaw", "message"),
    [
        ("type", "unknown type 99"),
        ("member", "duplicate member"),
        ("key", "contains '{b}7' more than once"),
        ("module", "rejected '{b}bad'"),
        ("size", "raise proto-max-bulk-len"),
    ],
)
def test_restore_changes_nothing_if_last_key_would_be_rejected(
    cluster: LocalCluster, tmp_path: Path, flaw: str, message: str, with_checksum: bool
) -> None:
    flush_keys_and_functions(cluster)
    first = cluster.nodes[0]
    item = {
        "type": b"\x63\x01b\x01x",
        "member": b"\x02\x01b\x02\x01x\x01x",
        "key": string_item(b"{b}7"),
        "module": json_item(b"{b}good", b"[2]") + json_item(b"{b}bad", b"[2"),
        "size": string_item(b"b", random.Random(1).randbytes(2 << 20)),
    }[flaw]
    path = tmp_path / "dump.rdb"
    path.write_bytes(build_snapshot(FILLER, item, with_checksum=with_checksum))
    first.call("CONFIG", "SET", "proto-max-bulk-len", "1mb")
    try:
        refused = run_admin("restore", first.address, path, "--yes").assert_exit_code(1)
    finally:
        first.call("CONFIG", "SET", "proto-max-bulk-len", "512mb")
    assert message in refused.err
    assert first.call("DBSIZE") == 0


def test_restore_into_empty_cluster_changes_nothing_if_user_cannot_access_a_key(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    flush_keys_and_functions(cluster)
    first = cluster.nodes[0]
    path = tmp_path / "dump.rdb"
    path.write_bytes(build_snapshot(FILLER, string_item(b"b")))
    for node in cluster.nodes:
        node.call("ACL", "SETUSER", "limited", "on", ">secret", "+@all", "~{b}*")
    try:
        refused = run_admin("restore", first.address, path, "--yes", "--user=limited", "-a=secret")
    finally:
        for node in cluster.nodes:
            node.call("ACL", "DELUSER", "limited")
    assert "NOPERM" in refused.assert_exit_code(1).err
    assert first.call("DBSIZE") == 0


def test_restore_into_empty_cluster_does_not_look_up_each_key(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    flush_keys_and_functions(cluster)
    first = cluster.nodes[0]
    path = tmp_path / "dump.rdb"
    path.write_bytes(build_snapshot(FILLER))
    first.call("CONFIG", "RESETSTAT")
    run_admin("restore", first.address, path, "--yes").assert_exit_code()
    assert int(first.info("stats")["keyspace_misses"]) < 10
    assert int(first.info("stats")["keyspace_hits"]) < 10
    assert first.call("DBSIZE") == 3000


@pytest.mark.parametrize("cause", ["deleted", "evicted"])
def test_restore_fails_if_key_is_lost_before_verification(
    cluster: LocalCluster,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    cause: str,
) -> None:
    flush_keys_and_functions(cluster)
    first = cluster.nodes[0]
    path = tmp_path / "dump.rdb"
    path.write_bytes(build_snapshot(string_item(b"b")))
    verify = KeyRestorer.verify_keys_exist

    def lose_key_and_verify(restorer: KeyRestorer) -> None:
        if cause == "deleted":
            first.call("DEL", "b")
        else:
            first.call("CONFIG", "SET", "maxmemory", 1, "maxmemory-policy", "allkeys-random")
            wait_for(lambda: first.call("DBSIZE") == 0)
            first.call("CONFIG", "SET", "maxmemory", 0, "maxmemory-policy", "noeviction")
            first.call("SET", "{b}makes the count right", 1)
        verify(restorer)

    monkeypatch.setattr(KeyRestorer, "verify_keys_exist", lose_key_and_verify)
    assert cli.main(["restore", first.address, str(path), "--yes"]) == 1
    assert "1 key missing" in capsys.readouterr().err


def test_restore_that_ran_out_of_memory_can_be_repeated(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    flush_keys_and_functions(cluster)
    first = cluster.nodes[0]
    path = tmp_path / "dump.rdb"
    items = (string_item(b"{b}%d" % number, bytes(5000)) for number in range(2000))
    path.write_bytes(build_snapshot(*items))
    first.call("CONFIG", "SET", "repl-backlog-size", "1mb")
    first.call("CONFIG", "SET", "maxmemory", int(first.info("memory")["used_memory"]) + 4_000_000)
    try:
        refused = run_admin("restore", first.address, path, "--yes").assert_exit_code(1)
    finally:
        first.call("CONFIG", "SET", "maxmemory", 0)
    assert "incomplete" in refused.err
    stored = first.call("DBSIZE")
    assert isinstance(stored, int)
    repeated = run_admin("restore", first.address, path, "--yes", "--skip-existing", "--json")
    counts = repeated.assert_exit_code().document
    assert (counts["skipped"], counts["keys"]) == (stored, 2000 - stored)
    assert first.call("DBSIZE") == 2000


def test_restore_does_not_leave_connections_idle_while_it_reads(
    cluster: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node with a `timeout` would close them."""
    flush_keys_and_functions(cluster)
    first = cluster.nodes[0]
    path = tmp_path / "dump.rdb"
    path.write_bytes(build_snapshot(string_item(b"b")))
    read_keys = RdbFile.keys

    def bytes_from_restore() -> int:
        clients = first.call("CLIENT", "LIST")
        assert isinstance(clients, bytes)
        (size,) = re.findall(rb" flags=\w*e\w* .* tot-net-in=(\d+)", clients)
        return int(size)

    def read_more_without_keys(
        file: RdbFile, advance: Callable[[int], None]
    ) -> Iterator[list[RdbKey]]:
        monkeypatch.setattr(RdbFile, "keys", read_keys)
        yield from read_keys(file, advance)
        before = bytes_from_restore()
        for _ in range(100):
            yield []
        # Allow for input that was still on its way.
        wait_for(lambda: bytes_from_restore() > before + 100)

    monkeypatch.setattr(RdbFile, "keys", read_more_without_keys)
    monkeypatch.setattr(key_restore, "_KEEP_ALIVE_INTERVAL_MS", 0)
    assert cli.main(["restore", first.address, str(path), "--yes"]) == 0
    assert first.call("GET", "b") == b"x"
