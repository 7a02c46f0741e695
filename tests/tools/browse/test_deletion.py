"""Deleting keys by pattern removes what the preview counted, and nothing else."""

import contextlib
from collections.abc import Iterator
from typing import Any

import pytest

from clustrio import LocalCluster, Server
from clustrio.slots.address import Address
from clustrio.tools.browse import deletion
from clustrio.tools.browse.view import DataView
from clustrio.tools.common.wire import LocalConnection

from .conftest import CONNECTION_OPTIONS, request_view


@pytest.fixture
def client() -> Iterator[LocalConnection]:
    with Server() as server, contextlib.closing(LocalConnection(server.port, 120)) as client:
        for key in ("user:1", "user:2", "user:1:cart", "users", "a?", "ab"):
            client.call("SET", key, 1)
        yield client


def preview_deletion(view: DataView, pattern: str) -> Any:
    found = request_view(view, "preview", pattern=pattern)
    while not found["is_ready"]:
        found = request_view(view, "preview", ticket=found["ticket"])
    return found


def delete_previewed_keys(view: DataView, found: Any) -> Any:
    while (answer := request_view(view, "delete", ticket=found["ticket"])).get("left"):
        pass
    return answer


def test_delete_by_pattern_removes_only_previewed_keys(
    view: DataView, client: LocalConnection
) -> None:
    found = preview_deletion(view, "user:*")
    groups = {each["pattern"]: each["keys"] for each in found["groups"]}
    assert groups == {"user:*": 2, "user:*:cart": 1}
    client.call("SET", "user:3", 1)
    request_view(view, "lock", unlock=True)
    assert delete_previewed_keys(view, found) == {"deleted": 3, "left": 0}
    assert delete_previewed_keys(view, preview_deletion(view, "a?*"))["deleted"] == 1
    assert client.call("EXISTS", "user:3", "users", "ab") == client.call("DBSIZE") == 3


def test_delete_by_pattern_requires_unlocked_view_and_current_preview(
    view: DataView, client: LocalConnection
) -> None:
    old = preview_deletion(view, "user:*")
    assert delete_previewed_keys(view, old)["is_locked"]
    request_view(view, "lock", unlock=True)
    new = preview_deletion(view, "a*")
    assert "out of date" in delete_previewed_keys(view, old)["error"]
    request_view(view, "database", number=1)
    request_view(view, "lock", unlock=True)
    assert "out of date" in delete_previewed_keys(view, new)["error"]
    for pattern in ("", "*", "**"):
        assert "never deletes all keys" in request_view(view, "preview", pattern=pattern)["error"]
    assert client.call("DBSIZE") == 6


def test_delete_by_pattern_preview_stops_at_key_limit(
    view: DataView, client: LocalConnection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(deletion, "_PREVIEW_KEYS_MAX", 10)
    client.call("MSET", *(part for number in range(2000) for part in (f"job:{number}", 1)))
    found = preview_deletion(view, "job:*")
    assert not found["is_complete"]
    request_view(view, "lock", unlock=True)
    assert delete_previewed_keys(view, found)["deleted"] == found["keys"] < 2000


@pytest.mark.slow
def test_delete_by_pattern_covers_all_shards() -> None:
    with LocalCluster(2, 0, node_timeout_ms=60_000) as cluster, cluster.client() as client:
        for number in range(20):
            client.set(f"job:{number}", 1)
        client.set("other", 1)
        seed = cluster.nodes[0]
        with contextlib.closing(
            DataView([Address(seed.host, seed.port)], CONNECTION_OPTIONS)
        ) as view:
            request_view(view, "lock", unlock=True)
            assert delete_previewed_keys(view, preview_deletion(view, "job:*")) == {
                "deleted": 20,
                "left": 0,
            }
        assert {node.call("DBSIZE") for node in cluster.nodes} == {0, 1}
