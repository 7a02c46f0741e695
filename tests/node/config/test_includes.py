"""CONFIG REWRITE with includes and options: changes are saved, and pending edits are kept."""

from contextlib import chdir
from itertools import permutations
from pathlib import Path

import pytest

from clustrio.node.config import Config
from clustrio.node.config.syntax import quote_arg
from clustrio.node.runtime.system.config_files import DiskFiles

from ...support.memory_node import MemoryConfigFile, MemoryNode


@pytest.fixture(autouse=True)
def _working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def start(text: str, options: str = "") -> tuple[MemoryNode, MemoryConfigFile]:
    config = Config(DiskFiles(), directory=str(Path.cwd()))
    config.load(f"{text}\n{options}")
    config.remember_command_line(options)
    node = MemoryNode(config)
    if config.replicaof is not None:
        node.machine.replication.replicate_from(config.replicaof.host, config.replicaof.port)
    file = MemoryConfigFile(text)
    node.process.config_file = file
    return node, file


def settings_of(node: MemoryNode) -> dict[str, object]:
    directives = dict(node.machine.config.get(["*"]))
    del directives["repl-backlog-size"]  # The node computes it once replication has started.
    return {**directives, "users": node.call("ACL", "LIST")}


def assert_rewrite_saves_everything(
    node: MemoryNode, file: MemoryConfigFile, options: str = ""
) -> None:
    assert node.call("CONFIG", "REWRITE") == "OK"
    restarted, _ = start(file.text, options)
    assert settings_of(restarted) == settings_of(node)


@pytest.mark.parametrize(
    ("included", "command"),
    [
        ("user app on >p ~* +@all", "ACL SETUSER other on"),
        ("user default on nopass +@all", "PING"),
    ],
)
def test_config_rewrite_works_with_included_user(included: str, command: str) -> None:
    Path("more.conf").write_text(included)
    node, file = start("include more.conf\n")
    node.call(*command.split())
    assert_rewrite_saves_everything(node, file)


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["include", "line include", "include line"])
@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("hz", ["10", "20", "30"]),
        ("save", ["", "900 1", "60 5 30 9"]),
        ("bind", ["* -::*", "127.0.0.1", ""]),
        ("masterauth", ["", "old", "new"]),
        ("replicaof", ["no one", "old 1", "new 2"]),
        ("client-output-buffer-limit", ["normal 0 0 0", "normal 1 1 1", "pubsub 2 2 2"]),
    ],
)
def test_config_rewrite_saves_a_directive_that_an_included_file_sets(
    name: str, values: list[str], layout: str
) -> None:
    for own, included in permutations(values, 2):
        Path("more.conf").write_text(f"{name} {quote_arg(included)}")
        lines = {"include": "include more.conf\n", "line": f"{name} {quote_arg(own)}\n"}
        node, file = start("".join(lines[each] for each in layout.split()))
        assert_rewrite_saves_everything(node, file)
        for value in (own, included):
            change = (
                [name, *value.split()] if name == "replicaof" else ["CONFIG", "SET", name, value]
            )
            assert node.call(*change).startswith("OK")
            assert_rewrite_saves_everything(node, file)


def test_config_rewrite_updates_a_line_in_place_if_it_follows_the_includes() -> None:
    Path("more.conf").write_text("hz 20")
    node, file = start("include more.conf\nhz 30\n# The end.\n")
    node.call("CONFIG", "SET", "hz", 40)
    assert node.call("CONFIG", "REWRITE") == "OK"
    assert file.text.startswith("include more.conf\nhz 40\n# The end.\n")


def test_config_rewrite_copies_included_directives_once_the_include_is_gone() -> None:
    Path("more.conf").write_text("hz 20")
    node, file = start("include more.conf\n")
    file.text = ""
    assert_rewrite_saves_everything(node, file)


@pytest.mark.parametrize("text", ["include more.conf\n", "maxmemory 0\ninclude more.conf\n"])
@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("", "appendonly yes\nmaxmemory 100mb"),
        ("", "maxmemory auto"),
        ("", "save 60 5"),
        ("hz 20", "hz 30"),
        ("hz 20", ""),
        ("replicaof old 1", "replicaof new 2"),
        ("", "user app on >new"),
        ("", "user default on nopass +@all -flushall"),
        ("user app on >old", "user app on >new"),
        ("user app on >old", ""),
    ],
)
def test_config_rewrite_keeps_a_pending_edit_of_an_included_file(
    text: str, before: str, after: str
) -> None:
    Path("more.conf").write_text(before)
    node, file = start(text)
    Path("more.conf").write_text(after)
    assert node.call("CONFIG", "REWRITE") == "OK"
    assert settings_of(start(file.text)[0]) == settings_of(start(text)[0])


def test_config_rewrite_adds_no_users_once_an_included_file_names_an_aclfile() -> None:
    Path("more.conf").touch()
    node, file = start("include more.conf\n")
    Path("more.conf").write_text("aclfile users.acl")
    assert node.call("CONFIG", "REWRITE") == "OK"
    assert "user default" not in file.text


def test_config_rewrite_saves_a_promotion_after_replicaof_was_added_to_an_included_file() -> None:
    Path("more.conf").touch()
    node, file = start("include more.conf\n")
    Path("more.conf").write_text("replicaof old 1")
    node.send(("REPLICAOF", "old", 1), ("REPLICAOF", "NO", "ONE"))
    assert_rewrite_saves_everything(node, file)


@pytest.mark.parametrize(
    ("text", "options"),
    [
        ("", "include more.conf"),
        ("", "user other on >p"),
        ("", "user default on nopass +@all"),
        ("hz 11\ninclude more.conf\n", "hz 30"),
    ],
)
def test_config_rewrite_supports_a_restart_with_the_same_command_line(
    text: str, options: str
) -> None:
    Path("more.conf").write_text("user app on >p\nhz 20")
    node, file = start(text, options)
    assert_rewrite_saves_everything(node, file, options)


def test_config_rewrite_saves_a_change_to_a_directive_of_the_command_line() -> None:
    node, file = start("", "hz 30")
    node.call("CONFIG", "SET", "hz", 40)
    assert node.call("CONFIG", "REWRITE") == "OK"
    assert "\nhz 40\n" in file.text


def test_config_rewrite_does_not_redirect_a_relative_dir_option(tmp_path: Path) -> None:
    Path("data/data").mkdir(parents=True)
    node, file = start("", "dir data")
    assert node.call("CONFIG", "REWRITE") == "OK"
    with chdir(tmp_path):
        restarted, _ = start(file.text, "dir data")
    assert restarted.call("CONFIG", "GET", "dir") == node.call("CONFIG", "GET", "dir")


@pytest.mark.parametrize(
    ("commands", "settings"),
    [
        (["ACL SETUSER app off"], "the user 'app'"),
        (["ACL DELUSER app"], "the user 'app'"),
        (["CONFIG SET hz 40"], "'hz'"),
        (["CONFIG SET hz 40", "ACL DELUSER app"], "'hz', the user 'app'"),
    ],
)
def test_config_rewrite_reports_changes_that_a_restart_would_undo_and_saves_the_others(
    commands: list[str], settings: str
) -> None:
    Path("more.conf").write_text("user app on >p\nhz 30")
    node, file = start("replicaof old 1\n", "include more.conf")
    for command in (*commands, "REPLICAOF NO ONE", "ACL SETUSER other on"):
        node.call(*command.split())
    reply = node.call("CONFIG", "REWRITE")
    assert f"The file was saved, but a restart would change {settings}." in reply
    restarted, _ = start(file.text, "include more.conf")
    assert restarted.machine.config.replicaof is None
    assert b"other" in restarted.call("ACL", "USERS")


@pytest.mark.parametrize(
    ("included", "reason"),
    [
        ("hz fast", "'hz fast': argument couldn't be parsed into an integer"),
        ("user app on\nuser app off", "user app: Duplicate user found"),
        ("include missing.conf", "missing.conf"),
    ],
)
def test_config_rewrite_saves_a_promotion_while_an_included_file_is_invalid(
    included: str, reason: str
) -> None:
    Path("more.conf").write_text("replicaof old 1")
    node, file = start("include more.conf\n")
    Path("more.conf").write_text(included)
    node.call("REPLICAOF", "NO", "ONE")
    reply = node.call("CONFIG", "REWRITE")
    assert "The file was saved, but a restart would fail" in reply
    assert reason in reply
    Path("more.conf").write_text("replicaof old 1")
    assert start(file.text)[0].machine.config.replicaof is None


def test_config_rewrite_keeps_old_file_if_only_the_new_one_would_not_load() -> None:
    Path("more.conf").touch()
    node, file = start("include more.conf\n")
    Path("more.conf").write_text("cluster-enabled yes")
    node.call("REPLICAOF", "new", 1)
    reply = node.call("CONFIG", "REWRITE")
    assert "The new file would not load: replicaof directive not allowed in cluster mode" in reply
    assert file.text == "include more.conf\n"


def test_config_rewrite_resolves_includes_as_startup_does_without_changing_directory() -> None:
    data = Path("data").resolve()
    data.mkdir()
    Path("before.conf").write_text("save 900 1")
    (data / "after.conf").write_text(f"dir {quote_arg(f'{data}/.')}")
    node, _ = start("include b*.conf\ndir data\ninclude after.conf\n")
    assert node.call("CONFIG", "REWRITE") == "OK"
    assert Path.cwd() == data
