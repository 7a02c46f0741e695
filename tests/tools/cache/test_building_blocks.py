"""Tests for the parts of the cache that need no server: durations, key templates, entries and local
copies.
"""

from datetime import timedelta
from enum import Enum
from types import SimpleNamespace
from uuid import UUID

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from clustrio import Cache
from clustrio.tools.cache.connections import tracking
from clustrio.tools.cache.connections.tracking import KeyWatches, LocalCopies
from clustrio.tools.cache.connections.urls import settings_for_url
from clustrio.tools.cache.functions import lookups
from clustrio.tools.cache.functions.function import calls_of
from clustrio.tools.cache.functions.keys import KeyTemplate
from clustrio.tools.cache.storage.entries import (
    WRITE_TOKEN_BYTES,
    EntryBody,
    EntryKind,
    compress_payload,
    decompress_untrusted,
    pack_entry,
    pack_header,
    parse_entry_untrusted,
)
from clustrio.tools.cache.storage.leases import NativeLeaseCommands, ScriptLeaseCommands
from clustrio.tools.common import skipped_time
from clustrio.tools.common.durations import Duration, duration_to_ms
from clustrio.tools.common.urls import ServerUrl, parse_url

from .polling import identity

TOKEN = b"t" * WRITE_TOKEN_BYTES


@pytest.mark.parametrize(
    ("duration", "expected"),
    [
        ("10m", 600_000),
        ("1h30m", 5_400_000),
        ("250ms", 250),
        ("1.5s", 1_500),
        (2, 2_000),
        (0.25, 250),
        (timedelta(days=1), 86_400_000),
    ],
)
def test_duration_is_converted_to_milliseconds(duration: Duration, expected: int) -> None:
    assert duration_to_ms(duration) == expected


@pytest.mark.parametrize("duration", ["", "10", "10 m", "m", "1y", "-1s", -1, float("inf")])
def test_invalid_duration_raises_value_error(duration: Duration) -> None:
    with pytest.raises(ValueError, match="not a duration"):
        duration_to_ms(duration)


# --- keys ----------------------------------------------------------------------------------------


class Colour(Enum):
    RED = 1


def test_key_template_renders_and_escapes_arguments() -> None:
    page = timedelta(days=3)
    template = KeyTemplate("page:{page.days}:{id}:end", dict.fromkeys(["page", "id"]))
    assert template.render({"page": page, "id": "a:b{c}%ü"}) == "page:3:a%3Ab%7Bc%7D%25ü:end"
    assert KeyTemplate("{{team}}:{id}", {"id": UUID}).render({"id": UUID(int=1)}) == (
        "{team}:00000000-0000-0000-0000-000000000001"
    )
    assert KeyTemplate("{id}", {"id": Colour}).render({"id": Colour.RED}) == "Colour.RED"


@pytest.mark.slow
@given(*[st.text(alphabet="a:-%{}|", max_size=4)] * 4)
def test_key_template_gives_different_arguments_different_keys(
    a: str, b: str, c: str, d: str
) -> None:
    template = KeyTemplate("x-{a}-{b}", {"a": str, "b": str})
    same = template.render({"a": a, "b": b}) == template.render({"a": c, "b": d})
    assert same == ((a, b) == (c, d))


def test_key_template_quotes_strings_that_look_like_other_types() -> None:
    values = [None, "None", '"None"', True, "True", "", '"', "ann"]
    optional = KeyTemplate("user:{name}", {"name": str | None})
    assert len({optional.render({"name": value}) for value in values}) == len(values)
    # Only strings that could be mistaken for another value are quoted.
    assert optional.render({"name": "7"}) == "user:7"
    assert optional.render({"name": "None"}) == 'user:"None"'
    mixed = KeyTemplate("{id}", {"id": int | str})
    assert [mixed.render({"id": id}) for id in (7, "7", "ann")] == ["7", '"7"', "ann"]
    assert KeyTemplate("{id}", {"id": str | None}, is_quoted=False).render({"id": "None"}) == "None"


@pytest.mark.parametrize("text", ["{a}{b}", "{c}", "{a:>3}", "{a!r}", "{}"])
def test_ambiguous_or_invalid_key_templates_are_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=r"separator|not one of the arguments"):
        KeyTemplate(text, {"a": str, "b": str})


def test_key_template_rejects_object_without_string_representation() -> None:
    with pytest.raises(TypeError, match=r"such as \{a\.id\}"):
        KeyTemplate("{a}", {"a": object}).render({"a": object()})


def test_cache_url_is_parsed_into_address_and_credentials() -> None:
    address, login = settings_for_url("redis://ann:p%40ss@cache.example:7001/2")
    assert address == ("cache.example", 7001)
    assert (login.user, login.password, login.database) == ("ann", "p@ss", 2)
    assert "p@ss" not in repr(login)
    for wrong in ("", "cache.example", "http://x", "redis://x/y"):
        with pytest.raises(ValueError, match=r"redis://|database"):
            settings_for_url(wrong)


@pytest.mark.parametrize("scheme", ["redis", "rediss", "valkey", "valkeys", "REDIS"])
@pytest.mark.parametrize("rest", ["host", "[::1]:7000/2", "ann:p/s@s#@host:1/", ":secret@host"])
def test_cache_reads_a_url_as_the_commands_do(scheme: str, rest: str) -> None:
    url = f"{scheme}://{rest}"
    address, login = settings_for_url(url)
    found = ServerUrl(address, login.user, login.password, login.tls is not None, login.database)
    assert found == parse_url(url)


# --- entries -------------------------------------------------------------------------------------


def test_cache_entry_derives_age_and_freshness_from_remaining_ttl() -> None:
    body = EntryBody(
        ttl_ms=10_000, stale_ms=5_000, payload=msgspec.Raw(msgspec.msgpack.encode("x"))
    )
    data = pack_entry(EntryKind.VALUE, TOKEN, body)
    fresh = parse_entry_untrusted(data, 12_000)
    assert (
        fresh.kind,
        fresh.write_id[-WRITE_TOKEN_BYTES:],
        fresh.age_ms,
        fresh.remaining_fresh_ms,
    ) == (
        EntryKind.VALUE,
        TOKEN,
        3_000,
        7_000,
    )
    assert not fresh.is_leased
    stale = parse_entry_untrusted(data, 4_000)
    assert stale.remaining_fresh_ms < 0


def test_cache_entry_refresh_lease_expires_at_stored_remaining_ttl() -> None:
    data = pack_entry(EntryKind.VALUE, TOKEN, EntryBody())
    changed = (
        pack_header(EntryKind.VALUE, TOKEN, 7_000)
        + data[len(pack_header(EntryKind.VALUE, TOKEN)) :]
    )
    states = [parse_entry_untrusted(changed, left_ms) for left_ms in (10_000, 7_001, 7_000, 1)]
    assert [state.is_leased for state in states] == [True, True, False, False]


@given(st.binary(max_size=60))
def test_reading_arbitrary_bytes_as_cache_entry_raises_value_error(data: bytes) -> None:
    for foreign in (data, pack_header(EntryKind.VALUE, TOKEN) + b"\xc1" + data):
        with pytest.raises(ValueError, match=r"entry|MessagePack|data|Expected"):
            parse_entry_untrusted(foreign, 1)


def test_too_deeply_nested_cache_entry_raises_value_error() -> None:
    with pytest.raises(ValueError, match="nested"):
        parse_entry_untrusted(
            pack_header(EntryKind.VALUE, TOKEN) + b"\x95\0\0\0\x80" + b"\x91" * 999_999, 1
        )


@given(st.binary(min_size=1, max_size=40))
def test_corrupt_compressed_cache_value_raises_decode_error(data: bytes) -> None:
    payload = msgspec.msgpack.encode("text" * 10)
    assert decompress_untrusted(compress_payload(payload)) == payload
    assert decompress_untrusted(payload) == payload
    with pytest.raises(msgspec.DecodeError, match="compressed"):
        decompress_untrusted(msgspec.msgpack.encode(msgspec.msgpack.Ext(90, b"x" * 20 + data)))


def test_early_refresh_starts_sooner_for_slow_loaders() -> None:
    def is_due(load_ms: int, left_ms: int, draw: float) -> bool:
        entry = parse_entry_untrusted(
            pack_entry(EntryKind.VALUE, TOKEN, EntryBody(load_duration_ms=load_ms)), left_ms
        )
        return entry.should_refresh_early(draw, 1.0)

    assert is_due(1_000, 900, 0.3)
    assert not is_due(100, 900, 0.3)
    assert not is_due(1_000, 900, 0.9)
    assert not is_due(1_000, 900, 1.0)


def test_native_and_script_load_leases_have_same_duration() -> None:
    leases = [
        kind.acquire_commands(b"k", None, TOKEN, is_refresh=False)[0]
        for kind in (NativeLeaseCommands(), ScriptLeaseCommands())
    ]
    assert leases[0].duration_ms == leases[1].duration_ms


# --- local copies --------------------------------------------------------------------------------


def find(copies: LocalCopies, argument: object) -> object:
    finder = calls_of(Cache("memory:").of(identity)).lookups
    finder.local_copies = copies
    return finder.local_copy((argument,), {})


def test_local_copy_is_dropped_on_watched_key_change_or_expiry(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now = 0.0
    watches = KeyWatches()
    for module in (tracking, lookups):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: now))
    monkeypatch.setattr(skipped_time, "skipped_s", 0.0)
    copies = LocalCopies(10.0, 2)
    key = watches.watch_key(b"key")
    tag = watches.watch_key(b"tag")
    copies.store(("a",), 1, 99.0, [key, tag])
    copies.store(("b",), 2, 5.0, [key])
    now = 4.9
    assert find(copies, "a") is not None
    assert find(copies, "b") is not None
    now = 5.0
    assert find(copies, "b") is None
    watches.notify_changed(b"other")
    assert find(copies, "a") is not None
    watches.notify_changed(b"tag")
    assert find(copies, "a") is None
    copies.store(("a",), 1, 99.0, [key])
    now = 15.0
    assert find(copies, "a") is None


def test_local_copy_is_discarded_if_key_changed_before_it_was_stored() -> None:
    watches = KeyWatches()
    copies = LocalCopies(10.0, 2)
    watch = watches.watch_key(b"key")
    watches.notify_changed(b"key")
    copies.store(("a",), 1, 99.0, [watch])
    assert find(copies, "a") is None
    watch = watches.watch_key(b"key")
    copies.store(("a",), 1, 99.0, [watch])
    assert find(copies, "a") is not None
    watches.notify_changed(None)
    assert find(copies, "a") is None


def test_local_copies_evict_oldest_beyond_capacity() -> None:
    copies = LocalCopies(10.0, 2)
    for number in range(5):
        copies.store((number,), number, 9.0, [])
    assert [find(copies, number) is not None for number in range(5)] == [False] * 3 + [True] * 2


def test_cache_metrics_are_reported_per_cached_function() -> None:
    cache = Cache("redis://127.0.0.1")
    cache.blocking.of("page:{id}", ttl="1m")(identity)
    cache.of("user:{id}", ttl="1m")(identity).stats.hits += 3
    lines = cache.metrics().splitlines()
    assert 'clustrio_cache_hits_total{key="user:{id}"} 3' in lines
    assert 'clustrio_cache_oldest_stale_seconds{key="page:{id}"} 0' in lines
