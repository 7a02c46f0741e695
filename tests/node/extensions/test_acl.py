"""Commands without key arguments check the client's key permissions themselves, before doing any
work.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import pytest

from clustrio.node.dispatch.registry import declared_commands
from clustrio.node.extensions import declaring
from clustrio.node.extensions.watching import MODULE_IMPORTERS
from clustrio.node.modules.search.index import Index
from clustrio.node.modules.time_series import multi_series, reading

from ...support.job_runners import InMemoryShard
from ...support.memory_node import Failure, MemoryClient

#: Requests for keys that the user eve may not read. `{}` is the index of those keys, or its alias.
FORBIDDEN_REQUESTS = """\
FT.SEARCH {} *
FT.AGGREGATE {} * LOAD *
FT.HYBRID {} SEARCH word VSIM @v $q PARAMS 2 q abcd
FT.PROFILE {} SEARCH QUERY *
FT.EXPLAIN {} word
FT.EXPLAINCLI {} word
FT.INFO {}
FT.TAGVALS {} t
FT.CURSOR READ {} CURSOR
FT.CURSOR DEL {} CURSOR
FT.DEL {} eve:1
FT.ALTER {} SCHEMA ADD n NUMERIC
FT.DROPINDEX {}
FT.DROPINDEX {} DD
FT.CREATE new PREFIX 2 eve: secret: SCHEMA t TAG
FT.CREATE new SCHEMA t TAG
FT.CREATE {} PREFIX 1 eve: SCHEMA t TAG
FT.ALIASADD new {}
FT.ALIASADD {} mine
FT.ALIASUPDATE new {}
FT.ALIASUPDATE {} mine
FT.ALIASDEL {}
_FT.READ NAMES *
_FT.READ DEFINITION {}
_FT.CHANGE UNALIAS * {}
_TS.READ NAMES kind=x
TS.MGET FILTER kind=x
TS.MRANGE - + FILTER kind=x
TS.MREVRANGE - + FILTER kind=x""".splitlines()
#: Requests whose replies omit the keys and indexes that eve may not read, with the expected
#: replies.
FILTERED_REQUESTS = {"FT._LIST": [b"mine"], "TS.QUERYINDEX kind=x": [b"eve:series"]}


class StandaloneNode(InMemoryShard):
    """A node that is not in a cluster."""

    def __init__(self) -> None:
        super().__init__([], cluster_enabled="no")


def populate_shards(shards: list[InMemoryShard]) -> list[InMemoryShard]:
    for line in (
        "FT.CREATE secret PREFIX 1 secret: SCHEMA t TAG",
        "FT.CREATE mine PREFIX 1 eve: SCHEMA t TAG",
        "FT.ALIASADD live secret",
    ):
        assert shards[0].call_and_wait(*line.split()) == "OK"
    for line in ("HSET secret:1 t a", "HSET secret:2 t b", "HSET eve:1 t c"):
        shards[-1].call_and_wait(*line.split())
    for key in ("secret:series", "eve:series"):
        shards[-1].call_and_wait("TS.ADD", key, 1, 1, "LABELS", "kind", "x")
    return shards


def new_cluster() -> list[InMemoryShard]:
    shards: list[InMemoryShard] = []
    shards += [InMemoryShard(shards) for _ in range(2)]
    return populate_shards(shards)


def connect_as_restricted_user(node: InMemoryShard) -> MemoryClient:
    node.call("ACL", "SETUSER", "eve", "on", "nopass", "~eve:*", "+@all")
    client = node.connect()
    client.call("AUTH", "eve", "")
    return client


@contextmanager
def assert_no_forbidden_reads() -> Iterator[None]:
    """Fail if a forbidden index or series is read."""
    complete = Index.finish_initial_scan
    read = list[bytes]()

    def note_index(index: Index) -> Any:
        read.extend(index.prefixes)
        return complete(index)

    def note_series(name: str, key: bytes, *rest: Any, **more: Any) -> Any:
        read.append(key)
        return getattr(reading, name)(key, *rest, **more)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Index, "finish_initial_scan", note_index)
        for name in ("query_samples", "latest_sample"):
            patch.setattr(multi_series, name, partial(note_series, name))
        yield
    assert all(name.startswith(b"eve:") for name in read)


def index_definitions(node: InMemoryShard) -> dict[bytes, Any]:
    return {
        name: each.recreate_command
        for name, each in node.machine.keyspace.database(0).extension_metadata.items()
    }


def test_acl_tests_cover_every_module_command_with_undeclared_keys() -> None:
    for load in MODULE_IMPORTERS.values():
        load()
    reaching = {
        name
        for name, (declaration, _) in declaring.LOADED_EXTENSION_COMMANDS.items()
        if name in declaring._MODULE_BY_COMMAND
        and (not declaration.key_positions or declaration.syntax.startswith(f"{name} index "))
    }
    assert reaching == {line.split()[0] for line in (*FORBIDDEN_REQUESTS, *FILTERED_REQUESTS)}


@pytest.mark.parametrize("setting", ["alone", "cluster", "a node without the definitions"])
@pytest.mark.parametrize("name", ["secret", "live"])
def test_search_and_ts_requests_for_forbidden_keys_fail_without_effect(
    setting: str, name: str
) -> None:
    shards = populate_shards([StandaloneNode()]) if setting == "alone" else new_cluster()
    node = shards[0]
    expected = index_definitions(shards[-1])
    not_denied = []
    for line in FORBIDDEN_REQUESTS:
        if "CURSOR" in line:
            _, number = node.call_and_wait(
                "FT.AGGREGATE", name, "*", "LOAD", "*", "WITHCURSOR", "COUNT", 1
            )
            line = line.removesuffix("CURSOR") + str(number)
        elif setting == "a node without the definitions":
            node.call("FLUSHALL")
        try:
            with assert_no_forbidden_reads():
                reply = node.call_and_wait(
                    *line.format(name).split(), client=connect_as_restricted_user(node)
                )
                assert isinstance(reply, Failure) and reply.startswith("NOPERM")  # noqa: PT018
        except AssertionError:
            not_denied.append(line)
    assert not not_denied
    assert index_definitions(shards[-1]) == expected
    for line, rest in FILTERED_REQUESTS.items():
        assert node.call_and_wait(*line.split(), client=connect_as_restricted_user(node)) == rest


def test_node_with_stale_index_alias_checks_acl_against_current_target() -> None:
    first, second = new_cluster()
    eve = connect_as_restricted_user(first)
    first.call_and_wait("FT.ALIASADD", "moving", "mine")
    assert first.call_and_wait("FT.SEARCH", "moving", "*", "NOCONTENT", client=eve) == [1, b"eve:1"]
    second.call_and_wait("_FT.CHANGE", "ALIAS", "9", "moving", "secret")
    with assert_no_forbidden_reads():
        assert first.call_and_wait("FT.SEARCH", "moving", "*", client=eve).startswith("NOPERM")
    second.call_and_wait("_FT.CHANGE", "ALIAS", "99", "moving", "mine")
    assert first.call_and_wait("FT.SEARCH", "moving", "*", "NOCONTENT", client=eve) == [1, b"eve:1"]


def test_alias_with_name_of_existing_index_is_rejected() -> None:
    (node,) = populate_shards([StandaloneNode()])
    for command in ("FT.ALIASADD", "FT.ALIASUPDATE"):
        assert (
            node.call_and_wait(command, "mine", "secret")
            == "Alias conflicts with an existing index name"
        )


@pytest.mark.parametrize("rule", ["+@read", "+@write", "+@search", "+@timeseries", "+@all -@admin"])
def test_non_admin_acl_categories_exclude_internal_commands(rule: str) -> None:
    node = StandaloneNode()
    node.call("ACL", "SETUSER", "ann", "on", "~*", *rule.split())
    for name in (name for name in declared_commands() if name.startswith("_")):
        assert node.call("ACL", "DRYRUN", "ann", name, "x", "y") != "OK"
