"""Durations, names of keys, the format of entries, local copies."""

from datetime import timedelta
from enum import Enum
from uuid import UUID

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from clustrio import Cache
from clustrio.node.sources.durations import Duration, milliseconds
from clustrio.tools.cache.entries import (
    TOKEN_BYTES,
    Body,
    Kind,
    compressed,
    decompressed_untrusted,
    header,
    packed,
    read_untrusted,
)
from clustrio.tools.cache.keys import Template
from clustrio.tools.cache.leases import NodeLeases, ScriptLeases
from clustrio.tools.cache.servers import parsed
from clustrio.tools.cache.tracking import Copies, Watches

from .polling import identity

TOKEN = b"t" * TOKEN_BYTES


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
def test_durations(duration: Duration, expected: int) -> None:
    assert milliseconds(duration) == expected


@pytest.mark.parametrize("duration", ["", "10", "10 m", "m", "1y", "-1s", -1, float("inf")])
def test_what_is_no_duration(duration: Duration) -> None:
    with pytest.raises(ValueError, match="not a duration"):
        milliseconds(duration)


# --- keys ----------------------------------------------------------------------------------------


class Colour(Enum):
    RED = 1


def test_names_of_keys() -> None:
    page = timedelta(days=3)
    template = Template("page:{page.days}:{id}:end", dict.fromkeys(["page", "id"]))
    assert template.render({"page": page, "id": "a:b{c}%ü"}) == "page:3:a%3Ab%7Bc%7D%25ü:end"
    assert Template("{{team}}:{id}", {"id": UUID}).render({"id": UUID(int=1)}) == (
        "{team}:00000000-0000-0000-0000-000000000001"
    )
    assert Template("{id}", {"id": Colour}).render({"id": Colour.RED}) == "Colour.RED"


@given(*[st.text(alphabet="a:-%{}|", max_size=4)] * 4)
def test_different_arguments_never_share_a_key(a: str, b: str, c: str, d: str) -> None:
    template = Template("x-{a}-{b}", {"a": str, "b": str})
    same = template.render({"a": a, "b": b}) == template.render({"a": c, "b": d})
    assert same == ((a, b) == (c, d))


def test_no_text_gets_the_key_of_another_value() -> None:
    values = [None, "None", '"None"', True, "True", "", '"', "ann"]
    optional = Template("user:{name}", {"name": str | None})
    assert len({optional.render({"name": value}) for value in values}) == len(values)
    # Only those are quoted.
    assert optional.render({"name": "7"}) == "user:7"
    assert optional.render({"name": "None"}) == 'user:"None"'
    mixed = Template("{id}", {"id": int | str})
    assert [mixed.render({"id": id}) for id in (7, "7", "ann")] == ["7", '"7"', "ann"]
    assert Template("{id}", {"id": str | None}, is_quoted=False).render({"id": "None"}) == "None"


@pytest.mark.parametrize("text", ["{a}{b}", "{c}", "{a:>3}", "{a!r}", "{}"])
def test_ambiguous_templates_are_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"separator|not one of the arguments"):
        Template(text, {"a": str, "b": str})


def test_an_object_without_a_text_of_its_own_is_refused() -> None:
    with pytest.raises(TypeError, match=r"such as \{a\.id\}"):
        Template("{a}", {"a": object}).render({"a": object()})


def test_servers() -> None:
    address, login = parsed("redis://ann:p%40ss@cache.example:7001/2")
    assert address == ("cache.example", 7001)
    assert (login.user, login.password, login.database) == ("ann", "p@ss", 2)
    assert "p@ss" not in repr(login)
    for wrong in ("", "cache.example", "http://x", "redis://x/y"):
        with pytest.raises(ValueError, match=r"redis://|database"):
            parsed(wrong)


# --- entries -------------------------------------------------------------------------------------


def test_an_entry_knows_its_age() -> None:
    body = Body(ttl_ms=10_000, stale_ms=5_000, payload=msgspec.Raw(msgspec.msgpack.encode("x")))
    data = packed(Kind.VALUE, TOKEN, body)
    fresh = read_untrusted(data, 12_000)
    assert (fresh.kind, fresh.token, fresh.age_ms, fresh.fresh_ms) == (
        Kind.VALUE,
        TOKEN,
        3_000,
        7_000,
    )
    assert not fresh.is_leased
    stale = read_untrusted(data, 4_000)
    assert stale.fresh_ms < 0


def test_a_refresh_is_leased_for_a_part_of_what_remains() -> None:
    data = packed(Kind.VALUE, TOKEN, Body())
    changed = header(Kind.VALUE, TOKEN, 7_000) + data[len(header(Kind.VALUE, TOKEN)) :]
    states = [read_untrusted(changed, left_ms) for left_ms in (10_000, 7_001, 7_000, 1)]
    assert [state.is_leased for state in states] == [True, True, False, False]


@given(st.binary(max_size=60))
def test_foreign_values_are_recognised(data: bytes) -> None:
    for foreign in (data, header(Kind.VALUE, TOKEN) + b"\xc1" + data):
        with pytest.raises(ValueError, match=r"entry|MessagePack|data|Expected"):
            read_untrusted(foreign, 1)


def test_values_that_are_nested_too_deeply_are_foreign() -> None:
    with pytest.raises(ValueError, match="nested"):
        read_untrusted(header(Kind.VALUE, TOKEN) + b"\x95\0\0\0\x80" + b"\x91" * 999_999, 1)


@given(st.binary(min_size=1, max_size=40))
def test_damaged_compressed_values_are_recognised(data: bytes) -> None:
    payload = msgspec.msgpack.encode("text" * 10)
    assert decompressed_untrusted(compressed(payload)) == payload
    assert decompressed_untrusted(payload) == payload
    with pytest.raises(msgspec.DecodeError, match="compressed"):
        decompressed_untrusted(msgspec.msgpack.encode(msgspec.msgpack.Ext(90, b"x" * 20 + data)))


def test_slow_loads_are_refreshed_earlier() -> None:
    def is_due(load_ms: int, left_ms: int, draw: float) -> bool:
        entry = read_untrusted(packed(Kind.VALUE, TOKEN, Body(load_ms=load_ms)), left_ms)
        return entry.is_due(draw, 1.0)

    assert is_due(1_000, 900, 0.3)
    assert not is_due(100, 900, 0.3)
    assert not is_due(1_000, 900, 0.9)
    assert not is_due(1_000, 900, 1.0)


def test_a_frozen_loader_holds_up_others_equally_long_on_all_servers() -> None:
    leases = [
        kind.take(b"k", None, TOKEN, is_refresh=False)[0] for kind in (NodeLeases(), ScriptLeases())
    ]
    assert leases[0].lasts_ms == leases[1].lasts_ms


# --- local copies --------------------------------------------------------------------------------


def test_a_copy_ends_with_its_keys_or_its_age() -> None:
    now = 0.0
    watches = Watches()
    copies = Copies(10.0, 2, clock=lambda: now)
    key, tag = watches.on(b"key"), watches.on(b"tag")
    copies.keep("a", 1, 99.0, [key, tag])
    copies.keep("b", 2, 5.0, [key])
    now = 4.9
    assert copies.find("a") is not None
    assert copies.find("b") is not None
    now = 5.0
    assert copies.find("b") is None
    watches.changed(b"other")
    assert copies.find("a") is not None
    watches.changed(b"tag")
    assert copies.find("a") is None
    copies.keep("a", 1, 99.0, [key])
    now = 15.0
    assert copies.find("a") is None


def test_a_change_between_reading_and_keeping_counts() -> None:
    watches = Watches()
    copies = Copies(10.0, 2)
    watch = watches.on(b"key")
    watches.changed(b"key")
    copies.keep("a", 1, 99.0, [watch])
    assert copies.find("a") is None
    watch = watches.on(b"key")
    copies.keep("a", 1, 99.0, [watch])
    assert copies.find("a") is not None
    watches.changed(None)
    assert copies.find("a") is None


def test_copies_are_bounded() -> None:
    copies = Copies(10.0, 2)
    for number in range(5):
        copies.keep(number, number, 9.0, [])
    assert [copies.find(number) is not None for number in range(5)] == [False] * 3 + [True] * 2


def test_metrics_count_the_calls_of_each_function() -> None:
    cache = Cache("redis://127.0.0.1")
    cache.blocking.of("page:{id}", ttl="1m")(identity)
    cache.of("user:{id}", ttl="1m")(identity).stats.hits += 3
    lines = cache.metrics().splitlines()
    assert 'clustrio_cache_hits_total{key="user:{id}"} 3' in lines
    assert 'clustrio_cache_oldest_stale_seconds{key="page:{id}"} 0' in lines
