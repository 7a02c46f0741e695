"""Keys and their slots, checked against another implementation and against Redis."""

from binascii import crc_hqx

import pytest

from clustrio.slots.hashing import SLOT_COUNT, hash_tag, hash_tag_for_slot, key_slot

from ..support.servers import client_of, start_redis

#: Each key with the part of it that is hashed, according to the cluster specification.
HASH_TAG_CASES = [
    (b"plain", b"plain"),
    (b"{user1000}.following", b"user1000"),
    (b"foo{}{bar}", b"foo{}{bar}"),
    (b"foo{{bar}}zap", b"{bar"),
    (b"foo{bar}{zap}", b"bar"),
    (b"foo{bar", b"foo{bar"),
    (b"}foo{bar}", b"bar"),
    (b"}{", b"}{"),
    (b"{}", b"{}"),
    (b"", b""),
    (b"{\x00\xff}", b"\x00\xff"),
]


def test_key_slot_matches_crc16_check_value() -> None:
    assert key_slot(b"123456789") == 0x31C3 % SLOT_COUNT == 12739


@pytest.mark.parametrize(("key", "tag"), HASH_TAG_CASES)
def test_key_slot_hashes_only_hash_tag(key: bytes, tag: bytes) -> None:
    assert hash_tag(key) == tag
    assert key_slot(key) == crc_hqx(tag, 0) % SLOT_COUNT


@pytest.mark.redis_server
@pytest.mark.slow
def test_key_slot_matches_redis_cluster_keyslot() -> None:
    keys = [key for key, _ in HASH_TAG_CASES] + [b"key:%d" % number for number in range(500)]
    with start_redis("--cluster-enabled", "yes") as server, client_of(server) as client:
        assert [client.call("CLUSTER", "KEYSLOT", key).number for key in keys] == [
            key_slot(key) for key in keys
        ]


def test_every_slot_has_three_character_hash_tag() -> None:
    tags = [hash_tag_for_slot(slot) for slot in range(SLOT_COUNT)]
    assert [key_slot(b"x{%b}y" % tag) for tag in tags] == list(range(SLOT_COUNT))
    assert all(len(tag) == 3 and tag.isalnum() for tag in tags)
