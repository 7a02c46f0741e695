"""A snapshot can only contain commands that were declared for recreating metadata."""

from pathlib import Path

import pytest

from clustrio.extension import OK, Call, command, metadata, set_metadata
from clustrio.node.persistence.loading import LoadError
from clustrio.node.runtime.persistence.file_loader import load_snapshot
from clustrio.node.runtime.system.disk import Disk

from ...support.memory_node import MemoryNode
from ...support.rdb.harness import build_snapshot, metadata_field


@pytest.fixture(scope="module", autouse=True)
def _declare_rules_commands() -> None:
    @command("RULES.SET rule:string", "write metadata")
    def set_rule(call: Call, rule: bytes) -> object:
        """Store a rule."""
        set_metadata(b"rule", [b"RULES.SET", rule], rule)
        return OK

    @command("RULES.TRY name:string", "write")
    def try_command(call: Call, name: bytes) -> object:
        """Return why metadata with this command is rejected."""
        with pytest.raises(Exception, match="flag") as caught:
            set_metadata(b"rule", [name], None)
        return [str(caught.value), len(metadata())]


def load_snapshot_metadata(node: MemoryNode, tmp_path: Path, *parts: bytes) -> list[list[bytes]]:
    """Load a snapshot, and return the commands that a rewritten AOF would contain."""
    path = tmp_path / "dump.rdb"
    path.write_bytes(build_snapshot(*parts))
    list(load_snapshot(node.machine, str(path), Disk(), drop_expired=True))
    return [
        [*each.recreate_command]
        for each in node.machine.keyspace.database(0).extension_metadata.values()
    ]


@pytest.mark.parametrize(
    "text",
    [
        b"ACL SETUSER backdoor on >x ~* +@all",
        b"FLUSHALL",
        b"RULES.TRY x",
        b"_FT.CHANGE EMPTY index",
        b"_ft.change CREATE 1 index",
        b"_FT.CHANGE",
    ],
)
def test_snapshot_with_disallowed_metadata_command_is_rejected(tmp_path: Path, text: bytes) -> None:
    node = MemoryNode()
    with pytest.raises(LoadError, match=r"not allowed.*rdb-skip-refused-keys"):
        load_snapshot_metadata(node, tmp_path, metadata_field(*text.split()))
    assert not node.machine.keyspace.database(0).extension_metadata


def test_rdb_skip_refused_keys_skips_disallowed_metadata_commands(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = MemoryNode(rdb_skip_refused_keys="yes")
    monkeypatch.chdir(tmp_path)
    warnings = list[str]()
    monkeypatch.setattr(node.machine.log, "warning", warnings.append)
    fields = metadata_field(b"RULES.SET", b"x"), metadata_field(b"FLUSHALL")
    assert load_snapshot_metadata(node, tmp_path, *fields) == [[b"RULES.SET", b"x"]]
    assert ["'FLUSHALL'" in each for each in warnings] == [True, False]
    (preserved,) = (tmp_path / "set-aside").iterdir()
    assert fields[1] in preserved.read_bytes()


def test_set_metadata_rejects_command_without_metadata_flag() -> None:
    node = MemoryNode()
    assert node.call("RULES.SET", "x") == "OK"
    node.call("FLUSHALL")
    reply = node.call("RULES.TRY", "DEL")
    assert isinstance(reply, list)
    assert reply[1] == 0
