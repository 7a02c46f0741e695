"""Tests for parsing, updating and validating the AOF manifest."""

import pytest

from clustrio.node.formats.manifest import (
    Manifest,
    ManifestEntry,
    ManifestError,
    decode_manifest_untrusted,
)

REDIS_MANIFEST = (
    b"file appendonly.aof.2.base.rdb seq 2 type b\n"
    b"file appendonly.aof.1.incr.aof seq 1 type h\n"
    b"file appendonly.aof.2.incr.aof seq 2 type i\n"
    b"file appendonly.aof.3.incr.aof seq 3 type i\n"
)


def test_aof_manifest_round_trips_redis_format() -> None:
    manifest = decode_manifest_untrusted("appendonly.aof", REDIS_MANIFEST)
    assert manifest.base == ManifestEntry("appendonly.aof.2.base.rdb", 2, "b")
    assert [each.sequence for each in manifest.incremental_files] == [2, 3]
    assert [each.name for each in manifest.history_files] == ["appendonly.aof.1.incr.aof"]
    assert (manifest.base_sequence, manifest.incremental_file_sequence) == (2, 3)
    assert manifest.encode() == REDIS_MANIFEST


def test_aof_manifest_quotes_file_names_with_special_characters() -> None:
    manifest = Manifest('my "log"')
    manifest.add_base_file(is_snapshot=True)
    text = manifest.encode()
    assert text == b'file "my \\"log\\".1.base.rdb" seq 1 type b\n'
    assert decode_manifest_untrusted('my "log"', text).base == manifest.base


def test_aof_manifest_keeps_new_base_and_last_incr_file_after_rewrite() -> None:
    manifest = Manifest("log")
    assert manifest.is_empty
    assert manifest.add_base_file(is_snapshot=True) == "log.1.base.rdb"
    assert manifest.add_incremental_file() == "log.1.incr.aof"
    before = manifest.copy()
    assert manifest.add_incremental_file() == "log.2.incr.aof"
    assert manifest.add_base_file(is_snapshot=False) == "log.2.base.aof"
    manifest.mark_increments_as_history(1)
    assert [each.name for each in manifest.files()] == ["log.2.base.aof", "log.2.incr.aof"]
    assert {each.name for each in manifest.history_files} == {"log.1.base.rdb", "log.1.incr.aof"}
    assert [each.name for each in before.files()] == ["log.1.base.rdb", "log.1.incr.aof"]


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (b"", "empty"),
        (b"file a seq 1 type b", "too long"),
        (b"file a seq 1 type b\n" * 2, "duplicate base"),
        (b"file a seq 2 type i\nfile b seq 1 type i\n", "non-monotonic"),
        (b"file a seq 1 type i\nfile b seq 1 type i\n", "non-monotonic"),
        (b"file ../a seq 1 type b\n", "path"),
        (b"file a seq 1 type x\n", "Unknown"),
        (b"file a seq one type b\n", "Invalid"),
        (b"file a seq 0 type b\n", "Invalid"),
        (b"file a type b\n", "Invalid"),
        (b"\n", "Invalid"),
        (b'file "a seq 1 type b\n', "Invalid"),
        (b"file a seq 1 type b more\n", "Invalid"),
    ],
)
def test_invalid_aof_manifest_is_rejected_with_reason(text: bytes, reason: str) -> None:
    with pytest.raises(ManifestError, match=reason):
        decode_manifest_untrusted("log", text)


def test_aof_manifest_parser_ignores_comments_and_unknown_fields() -> None:
    text = b"# made by hand\nfile a seq 1 type b colour blue\n"
    assert decode_manifest_untrusted("log", text).base == ManifestEntry("a", 1, "b")
