"""Requests that a blocked client sends are kept, and run once the client is unblocked."""

from contextlib import closing

import pytest

from ..support.servers import client_of, start_clustrio
from ..support.waiting import wait_for

pytestmark = pytest.mark.slow


def test_request_sent_during_blpop_is_answered_after_unblocking() -> None:
    with (
        start_clustrio() as server,
        closing(client_of(server)) as waiting,
        closing(client_of(server)) as other,
    ):
        for _ in range(50):
            waiting.send("BLPOP", "queue", 0)
            wait_for(lambda: b"blocked_clients:1" in other.call("INFO", "clients").text)
            waiting.send("PING")
            other.call("RPUSH", "queue", "job")
            assert [item.text for item in waiting.read().items] == [b"queue", b"job"]
            assert waiting.read().text == b"PONG"
