"""Tests for `db=` ACL rules, which restrict a user to some databases. The expected replies come
from Valkey 9.1.
"""

import pytest

from clustrio.node.core import plain

from ...support.memory_node import DecodedReply, Failure, MemoryNode
from .test_acl import login

DATABASE_NOPERM_ERROR = Failure("NOPERM No permissions to access database")
_SCRIPT_DATABASE_NOPERM_ERROR = "ERR ACL failure in script: No permissions to access database"


@pytest.fixture(params=["default core", "pure-Python core"])
def node(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> MemoryNode:
    if request.param == "pure-Python core":
        monkeypatch.setattr("clustrio.node.dispatch.requests.Loop", plain.Loop)
    node = MemoryNode()
    node.call("SET", "a", "secret")
    return node


@pytest.mark.parametrize(
    "line",
    [
        "GET a",
        "SET a x",
        "DEL a",
        "EXISTS a",
        "MGET a",
        "INCR a",
        "TYPE a",
        "OBJECT ENCODING a",
        "KEYS *",
        "SCAN 0",
        "DBSIZE",
        "RANDOMKEY",
        "FLUSHDB",
        "FLUSHALL",
        "WATCH a",
        "BLPOP a 1",
        "SORT a",
        "MOVE a 1",
        "COPY a b DB 1",
        "COPY a b",
        "SWAPDB 0 1",
        "SWAPDB 1 2",
        "SELECT 0",
        "SELECT 2",
        "EVAL return 0",
        "EVAL return 1 a",
        "FUNCTION FLUSH",
    ],
)
def test_acl_db_rule_denies_commands_on_other_databases(node: MemoryNode, line: str) -> None:
    client = login(node, "+@all ~* &* db=1")
    assert client.call(*line.split()) == DATABASE_NOPERM_ERROR
    assert node.call("GET", "a") == b"secret"


def test_acl_db_rule_allows_commands_on_listed_databases(node: MemoryNode) -> None:
    client = login(node, "+@all ~* &* db=1,3")
    assert client.call("PING") == "PONG"
    assert client.call("PUBLISH", "a", "x") == 0
    assert client.call("SELECT", "1") == "OK"
    assert client.call("SET", "a", "x") == "OK"
    assert client.call("COPY", "a", "b", "DB", "3") == 1
    assert client.call("MOVE", "a", "3") == 1
    assert client.call("SWAPDB", "1", "3") == "OK"
    assert client.call("DBSIZE") == 2
    for line in ("COPY a b DB 0", "MOVE a 0", "SWAPDB 1 0", "COPY a b DB 1 DB 0", "FLUSHALL"):
        assert client.call(*line.split()) == DATABASE_NOPERM_ERROR, line
    assert client.call("SELECT", "x") == Failure("ERR value is not an integer or out of range")
    assert client.call("FLUSHDB") == "OK"


def test_acl_db_rule_change_applies_to_next_request(node: MemoryNode) -> None:
    client = login(node, "+@all ~* &*")
    assert client.call("GET", "a") == b"secret"
    node.call("ACL", "SETUSER", "alice", "db=5")
    assert client.call("GET", "a") == DATABASE_NOPERM_ERROR
    node.call("ACL", "SETUSER", "alice", "alldbs")
    assert client.call("GET", "a") == b"secret"
    node.call("ACL", "SETUSER", "alice", "resetdbs")
    assert client.call("GET", "a") == DATABASE_NOPERM_ERROR


def test_acl_db_rule_follows_select_queued_in_transaction(node: MemoryNode) -> None:
    client = login(node, "+@all ~* &* db=1")
    for line, reply in (
        ("MULTI", "OK"),
        ("SELECT x", "QUEUED"),
        ("GET a", DATABASE_NOPERM_ERROR),
        ("EXEC", Failure("EXECABORT Transaction discarded because of previous errors.")),
        ("MULTI", "OK"),
        ("SELECT 1", "QUEUED"),
        ("GET a", "QUEUED"),
        ("EXEC", ["OK", None]),
        ("MULTI", "OK"),
        ("GET a", "QUEUED"),
    ):
        assert client.call(*line.split()) == reply, line
    node.call("ACL", "SETUSER", "alice", "db=2")
    (denied,) = client.call("EXEC")
    assert denied.endswith("no longer allowed for the following reason: no permission")


def test_failed_select_in_transaction_does_not_bypass_acl_db_rule(node: MemoryNode) -> None:
    client = login(node, "+@all ~* &* db=1,99")
    client.call("MULTI")
    client.call("SELECT", "99")
    assert client.call("GET", "a") == "QUEUED"
    failed, denied = client.call("EXEC")
    assert failed == Failure("ERR DB index is out of range")
    assert denied.startswith("NOPERM")


def test_acl_db_rule_applies_to_commands_in_scripts(node: MemoryNode) -> None:
    client = login(node, "+@all ~* &* db=1,2")
    client.call("SELECT", "1")

    def run(*args: str) -> DecodedReply:
        return client.call("EVAL", "return redis.call(unpack(ARGV))", 0, *args)

    for line in ("SELECT 0", "FLUSHALL", "MOVE a 0", "COPY a b DB 0", "SWAPDB 0 1"):
        assert run(*line.split()).startswith(_SCRIPT_DATABASE_NOPERM_ERROR), line
    assert run("SELECT", "2") == "OK"
    assert run("GET", "a") is None
    check = "return redis.acl_check_cmd(unpack(ARGV))"
    assert client.call("EVAL", check, 0, "SELECT", "2") == 1
    assert client.call("EVAL", check, 0, "SELECT", "0") is None


@pytest.mark.parametrize(
    ("rules", "line", "reason"),
    [
        # The database is checked first, but other reasons have priority if selectors disagree.
        ("+get ~* db=1", "DEL a", "No permissions to access database"),
        ("+get ~* db=1", "PUBLISH a b", "User alice has no permissions to run the 'publish'"),
        ("+get ~* db=1 (+ping)", "GET a", "User alice has no permissions to run the 'get'"),
        ("+get ~b (+get ~* db=1)", "GET a", "No permissions to access a key"),
        ("+get ~* db=1 (+get ~* db=2)", "GET a", "No permissions to access database"),
    ],
)
def test_acl_db_rule_noperm_error_reports_highest_priority_reason(
    node: MemoryNode, rules: str, line: str, reason: str
) -> None:
    client = login(node, rules)
    assert client.call(*line.split()).startswith(f"NOPERM {reason}")


def test_acl_selectors_grant_different_commands_per_database(node: MemoryNode) -> None:
    client = login(node, "+select (+get ~* db=0) (+set ~* db=1)")
    assert client.call("GET", "a") == b"secret"
    assert client.call("SET", "a", "x").startswith("NOPERM")
    client.call("SELECT", "1")
    assert client.call("GET", "a").startswith("NOPERM")
    assert client.call("SET", "a", "x") == "OK"


def test_acl_list_and_getuser_show_db_rules() -> None:
    node = MemoryNode()
    node.call("HELLO", "3")
    node.call("ACL", "SETUSER", "alice", "db=3,1,3", "(+get", "resetdbs)")
    line = b"user alice off sanitize-payload resetchannels db=1,3 -@all"
    assert node.call("ACL", "LIST")[0] == line + b" (resetchannels resetdbs -@all +get)"
    user = node.call("ACL", "GETUSER", "alice")
    assert user[b"databases"] == b"db=1,3"
    assert user[b"selectors"][0][b"databases"] == b""
    assert b"databases" not in node.call("ACL", "GETUSER", "default")


@pytest.mark.parametrize(
    ("words", "verdict"),
    [
        (("SELECT", "1"), "OK"),
        (("SELECT", "2"), b"User alice has no permissions to access database 2"),
        (("get", "a"), b"User alice has no permissions to access database get"),
        (("FLUSHALL",), b"User alice has no permissions to access database FLUSHALL"),
    ],
)
def test_acl_dryrun_reports_database_denial(words: tuple[str, ...], verdict: object) -> None:
    node = MemoryNode()
    node.call("ACL", "SETUSER", "alice", "+@all", "~*", "db=1")
    assert node.call("ACL", "DRYRUN", "alice", *words) == verdict


def test_acl_log_records_database_denials() -> None:
    node = MemoryNode()
    client = login(node, "+@all ~* &* db=1")
    client.call("GET", "a")
    client.call("SELECT", "7")
    node.call("HELLO", "3")
    entries = [(entry[b"reason"], entry[b"object"]) for entry in node.call("ACL", "LOG")]
    assert entries == [(b"database", b"7"), (b"database", b"get")]
    assert b"acl_access_denied_db:2\r\n" in node.call("INFO", "stats")
