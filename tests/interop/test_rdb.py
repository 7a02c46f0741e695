"""Tests for exchanging RDB files and DUMP payloads between Clustrio and redis-server."""

from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from clustrio.node.core import HashValue, ZSetValue
from clustrio.node.data.clock import Clock
from clustrio.node.data.digest import data_digest
from clustrio.node.data.keyspace import Keyspace
from clustrio.node.formats.rdb import (
    KeyspaceSink,
    RdbMetadata,
    ReadOptions,
    SnapshotReader,
    decode_value_untrusted,
    encode_value,
)
from clustrio.node.values.numbers import format_double_shortest

from ..support.raw import RawClient
from ..support.rdb.datasets import encode_snapshot_chunks
from ..support.rdb.encodings import OTHER_VERSION_ENCODINGS
from ..support.rdb.harness import (
    build_dump_payload,
    random_byte_string,
    random_value,
    to_builtin_with_metadata,
)
from ..support.servers import ServerProcess, client_of, start_clustrio, start_redis

pytestmark = [pytest.mark.slow, pytest.mark.redis_server]

NOW_MS = 1_700_000_000_000
FAR_FUTURE_MS = 4_000_000_000_000


@pytest.fixture(scope="module")
def server() -> Iterator[ServerProcess]:
    with start_redis("--enable-debug-command", "yes", "--dbfilename", "dump.rdb") as process:
        yield process


@pytest.fixture
def redis(server: ServerProcess) -> Iterator[RawClient]:
    with client_of(server) as client:
        client.call("FLUSHALL")
        yield client


def new_keyspace() -> Keyspace:
    return Keyspace(16, False, Clock(NOW_MS), Random(1))


def load_rdb(data: bytes) -> Keyspace:
    keyspace = new_keyspace()
    reader = SnapshotReader(
        ReadOptions(snapshot_size_bytes=len(data)),
        KeyspaceSink(keyspace, now_ms=NOW_MS, drop_expired=False),
    )
    for start in range(0, len(data), 10_000):
        reader.feed(data[start : start + 10_000])
    reader.finish()
    return keyspace


def config_get(client: RawClient, name: str) -> str:
    return client.call("CONFIG", "GET", name).items[1].text.decode()


def reload_rdb(client: RawClient, data: bytes) -> None:
    """Make redis-server replace its data with the given RDB file."""
    Path(config_get(client, "dir"), "dump.rdb").write_bytes(data)
    assert client.call("DEBUG", "RELOAD", "NOSAVE").type_byte == b"+"


def digest(client: RawClient) -> bytes:
    return bytes.fromhex(client.call("DEBUG", "DIGEST").text.decode())


#: The size limits up to which a value uses a compact encoding.
COMPACT_ENCODING_DIRECTIVES = (
    "hash-max-listpack-entries",
    "zset-max-listpack-entries",
    "set-max-intset-entries",
)


def populate_random_keys(client: RawClient, random: Random, prefix: bytes) -> None:
    """Write random keys of every type and various sizes to three databases, some with TTLs."""
    for number in range(40):
        client.call("SELECT", b"%d" % random.choice((0, 0, 5, 15)))
        key = b"%b%d" % (prefix, number)
        count = random.choice((1, 3, 20, 200))
        texts = list({random_byte_string(random) for _ in range(count)})
        kind = number % 7
        if kind == 0:
            client.call("SET", key, random_byte_string(random, 3000))
        elif kind == 1:
            client.call("RPUSH", key, *texts)
        elif kind == 2:
            client.call("SADD", key, *texts)
        elif kind == 3:
            client.call("SADD", key, *(b"%d" % random.randint(-(2**40), 2**40) for _ in texts))
        elif kind == 4:
            # Redis 7.0 computes different digests for scores with more digits.
            scores = [random.randint(-(10**6), 10**6) for _ in texts]
            pairs = [
                (repr(score).encode(), text) for score, text in zip(scores, texts, strict=True)
            ]
            client.call("ZADD", key, *(arg for pair in pairs for arg in pair))
        elif kind == 5:
            client.call("HSET", key, *(arg for text in texts for arg in (text, texts[0])))
        else:
            populate_stream(client, random, key, texts)
        if random.randrange(3) == 0:
            client.call("PEXPIREAT", key, b"%d" % (FAR_FUTURE_MS + random.randrange(10**9)))
    client.call("SELECT", "0")


def populate_stream(client: RawClient, random: Random, key: bytes, texts: list[bytes]) -> None:
    for number, text in enumerate(texts):
        fields = (b"a", text, b"b", b"1") if random.randrange(3) else (text, b"x")
        client.call("XADD", key, b"%d-%d" % (1000 + number // 3, number + 1), *fields)
    client.call("XGROUP", "CREATE", key, "group", "0")
    for consumer in ("one", "two"):
        client.call("XREADGROUP", "GROUP", "group", consumer, "COUNT", "5", "STREAMS", key, ">")
    client.call("XACK", key, "group", "1000-1")
    client.call("XDEL", key, "1000-2")
    client.call("XGROUP", "CREATE", key, "last", "$")


def test_rdb_from_redis_round_trips_through_our_reader_and_writer(redis: RawClient) -> None:
    random = Random(5)
    populate_random_keys(redis, random, b"packed:")
    for name in COMPACT_ENCODING_DIRECTIVES:
        redis.call("CONFIG", "SET", name, "0")
    redis.call("CONFIG", "SET", "list-max-listpack-size", "3")
    redis.call("CONFIG", "SET", "rdbcompression", "no")
    populate_random_keys(redis, random, b"large:")
    assert redis.call("SAVE").text == b"OK"
    for name in COMPACT_ENCODING_DIRECTIVES:
        redis.call("CONFIG", "SET", name, "128")
    redis.call("CONFIG", "SET", "rdbcompression", "yes")
    redis.call("CONFIG", "SET", "list-max-listpack-size", "-2")
    before = digest(redis)
    keyspace = load_rdb(Path(config_get(redis, "dir"), "dump.rdb").read_bytes())
    assert data_digest(keyspace) == before
    for compress in (True, False):
        data = b"".join(encode_snapshot_chunks(keyspace, RdbMetadata(1), compress=compress))
        assert data.startswith(b"REDIS0010")
        redis.call("FLUSHALL")
        reload_rdb(redis, data)
        assert digest(redis) == before
    # The digest doesn't cover expiration times and consumer groups, so compare them separately.
    assert redis.call("SAVE").text == b"OK"
    reloaded = load_rdb(Path(config_get(redis, "dir"), "dump.rdb").read_bytes())
    for database in keyspace.existing_databases():
        other = reloaded.database(database.index)
        mine, theirs = (
            {
                key: (to_builtin_with_metadata(value), expire_at_ms)
                for key, value, expire_at_ms in each.items()
            }
            for each in (database, other)
        )
        assert mine == theirs


@pytest.mark.ci_cases("0")
@pytest.mark.parametrize("seed", range(4))
def test_redis_loads_our_rdb_with_random_values(redis: RawClient, seed: int) -> None:
    keyspace = new_keyspace()
    random = Random(seed)
    for number in range(80):
        value = random_value(random)
        if isinstance(value, HashValue) and value.has_expiry:
            continue
        if isinstance(value, ZSetValue):
            # Redis 7.0 computes different digests for scores with many digits.
            value = ZSetValue(
                {
                    member: score if b"%.17g" % score == format_double_shortest(score) else 1.5
                    for member, score in value.items()
                }
            )
        database = keyspace.database(random.choice((0, 0, 7)))
        key = b"%d%b" % (number, random_byte_string(random))
        database.set(key, value)
        if random.randrange(3) == 0:
            database.expire_at(key, FAR_FUTURE_MS + number)
    redis.call("CONFIG", "SET", "sanitize-dump-payload", "yes")
    reload_rdb(redis, b"".join(encode_snapshot_chunks(keyspace, RdbMetadata(1))))
    redis.call("CONFIG", "SET", "sanitize-dump-payload", "no")
    assert digest(redis) == data_digest(keyspace)
    assert redis.call("SAVE").text == b"OK"
    reloaded = load_rdb(Path(config_get(redis, "dir"), "dump.rdb").read_bytes())
    for database in keyspace.existing_databases():
        other = reloaded.database(database.index)
        for key, value, expire_at_ms in database.items():
            assert to_builtin_with_metadata(
                other.get_even_if_expired(key)
            ) == to_builtin_with_metadata(value)
            assert other.expiry(key) == expire_at_ms


@pytest.mark.ci_cases("0")
@pytest.mark.parametrize("seed", range(3))
def test_dump_payloads_round_trip_through_redis(redis: RawClient, seed: int) -> None:
    random = Random(100 + seed)
    redis.call("CONFIG", "SET", "sanitize-dump-payload", "yes")
    for _ in range(100):
        value = random_value(random)
        if isinstance(value, HashValue) and value.has_expiry:
            continue
        payload = encode_value(value)
        reply = redis.call("RESTORE", "k", "0", payload, "REPLACE")
        assert reply.text == b"OK", (reply, payload.hex())
        back = redis.call("DUMP", "k").text
        assert to_builtin_with_metadata(decode_value_untrusted(back)) == to_builtin_with_metadata(
            value
        )
    redis.call("CONFIG", "SET", "sanitize-dump-payload", "no")


@pytest.mark.parametrize("case", OTHER_VERSION_ENCODINGS, ids=lambda case: case[0])
def test_legacy_rdb_encodings_decode_to_same_values_as_in_redis(
    redis: RawClient, case: tuple[str, int, bytes, object]
) -> None:
    name, type_number, body, _ = case
    if name == "set-listpack":
        pytest.skip("that is newer than the server")
    payload = build_dump_payload(type_number, body, 9)
    assert redis.call("RESTORE", "k", "0", payload, "REPLACE").text == b"OK"
    theirs = decode_value_untrusted(redis.call("DUMP", "k").text)
    assert to_builtin_with_metadata(theirs) == to_builtin_with_metadata(
        decode_value_untrusted(payload)
    )


def test_dump_and_restore_copy_keys_between_clustrio_and_redis(redis: RawClient) -> None:
    populate_random_keys(redis, Random(9), b"key:")
    with start_clustrio("--enable-debug-command", "yes") as ours, client_of(ours) as clustrio:
        expected_digest = digest(redis)
        for source, target in ((redis, clustrio), (clustrio, redis)):
            target.call("FLUSHALL")
            for database in (b"0", b"5", b"15"):
                for client in (source, target):
                    client.call("SELECT", database)
                for key in (reply.text for reply in source.call("KEYS", "*").items):
                    expire_at_ms = source.call("PEXPIRETIME", key).number
                    args = (b"%d" % max(expire_at_ms, 0), source.call("DUMP", key).text, b"ABSTTL")
                    assert target.call("RESTORE", key, *args).text == b"OK"
                    assert target.call("TYPE", key) == source.call("TYPE", key)
                    assert target.call("PEXPIRETIME", key).number == expire_at_ms
            assert digest(target) == expected_digest
