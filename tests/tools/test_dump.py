"""`clustrio dump` for RDB snapshots: its output, and how it reports corruption."""

import json
from pathlib import Path
from random import Random

import pytest

from clustrio.node.core import ListValue
from clustrio.node.data.clock import Clock
from clustrio.node.data.keyspace import Keyspace
from clustrio.node.formats.rdb import RdbMetadata
from clustrio.tools.__main__ import main

from ..support.memory_node import MemoryNode
from ..support.rdb.datasets import encode_snapshot_chunks


@pytest.fixture
def snapshot(tmp_path: Path) -> Path:
    keyspace = Keyspace(16, False, Clock(0), Random(1))
    first, second = keyspace.database(0), keyspace.database(3)
    first.set(b"text", b"value")
    first.expire_at(b"text", 1_700_000_000_000)
    first.set(b"odd\n\xff", b"1")
    second.set(b"list", ListValue([b"element"] * 20))
    path = tmp_path / "dump.rdb"
    chunks = encode_snapshot_chunks(keyspace, RdbMetadata(created_s=5), functions=[b"#!lua name=x"])
    path.write_bytes(b"".join(chunks))
    return path


def test_dump_tool_shows_keys_sizes_and_ttls(
    snapshot: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["dump", str(snapshot)]) == 0
    out = capsys.readouterr().out
    keys = {line.split()[-1]: line for line in out.splitlines()[1:4]}
    assert set(keys) == {"text", r"odd\n\xff", "list"}
    assert "2023-11-14 22:13:20Z" in keys["text"]
    assert "list-quicklist-2" in keys["list"]
    assert " 20 " in keys["list"]
    assert "3 keys, 1 of them with a TTL" in out
    assert "ctime: 5" in out
    assert "function library of 12 bytes" in out
    assert "db 3: 1" in out
    assert out.splitlines()[-1].endswith("valid, 3 keys")


def test_dump_tool_lists_and_counts_keys_of_module_types(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    node = MemoryNode()
    assert node.call("JSON.SET", "document", "$", "{}") == "OK"
    path = tmp_path / "dump.rdb"
    path.write_bytes(b"".join(encode_snapshot_chunks(node.machine.keyspace, RdbMetadata())))
    assert main(["dump", str(path)]) == 0
    _, row, *_, validity = capsys.readouterr().out.splitlines()
    assert (row.split()[1], row.split()[-1]) == ("ReJSON-RL", "document")
    assert validity.endswith("valid, 1 keys")


def test_dump_summary_lists_only_biggest_keys(
    snapshot: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["dump", str(snapshot), "--summary", "--top", "1"]) == 0
    out = capsys.readouterr().out
    assert out.count("quicklist") == 1
    assert "text" not in out


@pytest.mark.parametrize("options", [[], ["--summary"], ["--top", "0"]])
def test_dump_json_prints_single_json_document(
    snapshot: Path, capsys: pytest.CaptureFixture[str], options: list[str]
) -> None:
    assert main(["dump", "--json", str(snapshot), *options]) == 0
    document = json.loads(capsys.readouterr().out)
    assert document["valid"] is True
    assert document["version"] == 10
    types = document["types"]["list"]
    assert (types["keys"], types["elements"]) == (1, 20)
    assert 0 < types["bytes"] < 20 * len("element"), "compressed"
    assert document["databases"] == {"0": 2, "3": 1}
    assert document["functions"] == ["#!lua name=x"]
    assert len(document["biggest"]) == (0 if "--top" in options else 3)
    if "--summary" in options:
        assert "keys" not in document
    else:
        by_name = {entry["key"]: entry for entry in document["keys"]}
        assert by_name["text"]["expire_at_ms"] == 1_700_000_000_000
        assert "expire_at_ms" not in by_name["list"]
        assert by_name["list"]["db"] == 3


@pytest.mark.parametrize("form", ["--check", "--summary", "--json"])
def test_dump_tool_reports_checksum_error_with_its_offset(
    snapshot: Path, capsys: pytest.CaptureFixture[str], form: str
) -> None:
    data = snapshot.read_bytes()
    snapshot.write_bytes(data[:-1] + bytes([data[-1] ^ 1]))
    assert main(["dump", str(snapshot), form]) == 1
    out = capsys.readouterr().out
    assert str(len(data) - 8) in out
    assert "checksum" in out
    if form == "--json":
        assert json.loads(out)["error"]["offset"] == len(data) - 8


def test_dump_check_accepts_valid_rdb_and_reports_trailing_data(
    snapshot: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    snapshot.write_bytes(snapshot.read_bytes() + b"*1\r\n")
    assert main(["dump", "--check", str(snapshot)]) == 0
    assert capsys.readouterr().out.rstrip().endswith("followed by 4 bytes of trailing data")


def test_dump_tool_rejects_unknown_format_missing_file_and_bad_option(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "other"
    path.write_bytes(b"something else")
    assert main(["dump", str(path)]) == 1
    assert "unknown file format" in capsys.readouterr().err
    assert main(["dump", str(tmp_path / "missing")]) == 1
    assert "No such file" in capsys.readouterr().err
    with pytest.raises(SystemExit) as caught:
        main(["dump", "--nonsense", str(path)])
    assert caught.value.code == 2


def test_dump_fix_does_not_truncate_corrupt_snapshot_listed_last_in_manifest(
    snapshot: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    base = snapshot.with_name("appendonly.aof.1.base.rdb")
    data = snapshot.read_bytes()[:-1]
    base.write_bytes(data)
    manifest = snapshot.with_name("appendonly.aof.manifest")
    manifest.write_bytes(b"file appendonly.aof.1.base.rdb seq 1 type b\n")
    assert main(["dump", "--fix", str(manifest)]) == 1
    assert "snapshot corrupt" in capsys.readouterr().out
    assert base.read_bytes() == data
