"""Tests for how the cluster client follows redirects and retries requests."""

import hiredis
import pytest

from clustrio.node.cluster_client.channel import Reply
from clustrio.node.cluster_client.cluster_request import (
    ClusterRequest,
    ConnectionLost,
    Done,
    Send,
    distribute_replies,
    group_by_address,
)
from clustrio.node.cluster_client.topology import Topology, parse_cluster_slots
from clustrio.slots.address import Address

A = Address("a", 1)
B = Address("b", 2)
C = Address("c", 3)
GET = ["GET", "k"]
SLOT = 7629


def reply_error(text: str) -> hiredis.ReplyError:
    return hiredis.ReplyError(text)


def next_step(exchange: ClusterRequest) -> Send | Done | ConnectionLost:
    """Return the next step.

    This is a function because mypy assumes that attributes don't change.
    """
    return exchange.next_step


def make_get_exchange(
    topology: Topology | None = None, *, is_repeatable: bool = True
) -> ClusterRequest:
    return ClusterRequest(topology or Topology([A, B]), SLOT, GET, is_idempotent=is_repeatable)


def test_client_follows_moved_and_remembers_new_slot_owner() -> None:
    topology = Topology([A, B])
    first = make_get_exchange(topology)
    assert next_step(first) == Send(A, (GET,))
    first.on_replies([reply_error(f"MOVED {SLOT} c:3")])
    assert next_step(first) == Send(C, (GET,))
    assert topology.is_outdated
    first.on_replies([b"value"])
    assert next_step(first) == Done([b"value"])
    assert make_get_exchange(topology).next_step == Send(C, (GET,))


def test_client_follows_ask_for_one_request_only() -> None:
    topology = Topology([A, B])
    first = make_get_exchange(topology)
    first.on_replies([reply_error(f"ASK {SLOT} b:2")])
    assert next_step(first) == Send(B, [["ASKING"], GET], is_asking=True)
    first.on_replies(
        [b"OK", reply_error("TRYAGAIN Multiple keys request during rehashing of slot")]
    )
    assert next_step(first) == Send(B, [["ASKING"], GET], delay_ms=20, is_asking=True)
    first.on_replies([b"OK", b"value"])
    assert next_step(first) == Done([b"value"])
    assert make_get_exchange(topology).next_step == Send(A, (GET,))


def test_client_retries_blocking_command_after_unblocked_error() -> None:
    first = make_get_exchange(is_repeatable=False)
    text = "UNBLOCKED force unblock from blocking operation, instance state changed"
    first.on_replies([reply_error(text)])
    assert next_step(first) == Send(A, (GET,), delay_ms=20)


@pytest.mark.parametrize("host", ["", "?"])
def test_client_uses_same_host_for_redirect_without_host(host: str) -> None:
    first = make_get_exchange()
    first.on_replies([reply_error(f"MOVED {SLOT} {host}:9")])
    assert next_step(first) == Send(Address("a", 9), (GET,))


@pytest.mark.parametrize("text", ["CLUSTERDOWN The cluster is down", "LOADING data", "MASTERDOWN"])
def test_client_tries_another_node_after_clusterdown_loading_or_masterdown(text: str) -> None:
    first = make_get_exchange()
    first.on_replies([reply_error(text)])
    assert next_step(first) == Send(B, (GET,), delay_ms=20)
    first.on_replies([reply_error(text)])
    assert next_step(first) == Send(A, (GET,), delay_ms=20)


def test_client_backs_off_in_redirect_loop() -> None:
    first = make_get_exchange()
    pauses = []
    for number in range(8):
        first.on_replies([reply_error(f"MOVED {SLOT} {'ba'[number % 2]}:1")])
        assert isinstance(first.next_step, Send)
        pauses.append(first.next_step.delay_ms)
    assert pauses == [0] * 5 + [20] * 3


def test_client_returns_non_retryable_error_as_final_reply() -> None:
    replies: list[Reply] = [reply_error("WRONGTYPE Operation against a key")]
    first = make_get_exchange()
    first.on_replies(replies)
    assert next_step(first) == Done(replies)
    with pytest.raises(RuntimeError):
        first.on_replies(replies)


def test_client_with_only_redirects_follows_moved_but_does_not_retry() -> None:
    replies: list[Reply] = [reply_error("CLUSTERDOWN The cluster is down")]
    first = ClusterRequest(Topology([A]), None, GET, retries_only_redirects=True)
    first.on_replies([reply_error(f"MOVED {SLOT} b:1")])
    assert (first.slot, next_step(first)) == (SLOT, Send(Address("b", 1), (GET,)))
    first.on_replies(replies)
    assert next_step(first) == Done(replies)


def test_client_retries_failed_request_only_if_repeatable_or_unsent() -> None:
    first = make_get_exchange()
    first.on_connection_failed(was_sent=True)
    assert next_step(first) == Send(B, (GET,), delay_ms=20)
    non_repeatable = make_get_exchange(is_repeatable=False)
    non_repeatable.on_connection_failed(was_sent=False)
    assert next_step(non_repeatable) == Send(B, (GET,), delay_ms=20)
    non_repeatable.on_connection_failed(was_sent=True)
    assert next_step(non_repeatable) == ConnectionLost(B)


def test_cluster_slots_parser_skips_malformed_entries() -> None:
    reply: Reply = [
        [0, 5, [b"10.0.0.1", 7000, b"id"], [b"10.0.0.2", 7001, b"id"]],
        [6, 9, [b"", 7002, b"id"]],
        [10, 16_384, [b"10.0.0.1", 7000, b"id"]],
        [10, 12, [b"10.0.0.1", 70_000, b"id"]],
        b"nonsense",
        [1, 2],
    ]
    assert list(parse_cluster_slots(reply, "here")) == [
        (range(6), [("10.0.0.1", 7000), ("10.0.0.2", 7001)]),
        (range(6, 10), [("here", 7002)]),
    ]
    assert list(parse_cluster_slots(b"nonsense", "here")) == []


def test_client_topology_falls_back_to_replica_if_only_primary_fails() -> None:
    topology = Topology([A])
    assert topology.nodes_of_slot(SLOT) == []
    topology.update_from_cluster_slots([[0, 16_383, [b"a", 1, b"id"], [b"b", 2, b"id"]]], "a")
    assert topology.owner(SLOT) == A
    topology.deprioritize(A)
    assert topology.owner(SLOT) == B
    assert topology.nodes_of_slot(SLOT) == [A, B]


def test_client_topology_keeps_seed_nodes_as_fallback() -> None:
    topology = Topology([A])
    topology.update_from_cluster_slots([[0, 16_383, [b"b", 2, b"id"]]], "a")
    assert topology.owner(SLOT) == B
    topology.deprioritize(B)
    assert topology.owner(SLOT) == A
    topology.update_from_cluster_slots(
        reply_error("ERR This instance has cluster support disabled"), "a"
    )
    assert topology.owner(SLOT) == A
    with pytest.raises(ValueError, match="at least one node"):
        Topology([])


def test_client_sends_single_asking_before_redirected_transaction() -> None:
    transaction = ClusterRequest(Topology([A]), SLOT, ["MULTI"], GET, ["EXEC"])
    transaction.on_replies([b"OK", reply_error(f"ASK {SLOT} b:2"), reply_error("EXECABORT ...")])
    assert next_step(transaction) == Send(B, [["ASKING"], ["MULTI"], GET, ["EXEC"]], is_asking=True)
    transaction.on_replies([b"OK", b"OK", b"QUEUED", [b"value"]])
    assert next_step(transaction) == Done([b"OK", b"QUEUED", [b"value"]])


def test_client_retries_redirected_pipeline_requests_in_order() -> None:
    topology = Topology([A])
    first = make_get_exchange(topology)
    second = make_get_exchange(topology)
    other = ClusterRequest(topology, 1, GET)
    assert group_by_address([first, second, other]) == {A: [first, second, other]}
    moved = reply_error(f"MOVED {SLOT} b:2")
    distribute_replies([first, second, other], [moved, moved, b"value"])
    assert group_by_address([first, second, other]) == {B: [first, second]}


def test_client_does_not_retry_request_after_later_one_on_same_slot_succeeded() -> None:
    topology = Topology([A])
    first = make_get_exchange(topology)
    second = make_get_exchange(topology)
    other = ClusterRequest(topology, 1, GET)
    try_again = reply_error("TRYAGAIN Multiple keys request during rehashing of slot")
    distribute_replies([first, other, second], [try_again, try_again, b"value"])
    assert next_step(first) == Done([try_again])
    assert isinstance(next_step(other), Send)
