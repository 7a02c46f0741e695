"""Tests for the load-generating clients of a chaos run, without a cluster."""

import threading
from collections.abc import Sequence

import pytest
import trio

from clustrio.slots.address import Address
from clustrio.tools.chaos import load
from clustrio.tools.chaos.client import Command
from clustrio.tools.chaos.history import History
from clustrio.tools.chaos.plan import Plan, WorkloadPlan
from clustrio.tools.chaos.recorder import HistoryRecorder
from clustrio.tools.common.wire import Reply


def test_chaos_load_records_request_that_completes_after_clients_stop(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """On a stalled machine, a reply may arrive long after the operation timeout."""
    answered = 0
    is_busy = threading.Event()
    may_answer = threading.Event()

    class SlowClient:
        def __init__(self, *_: object, **__: object) -> None:
            pass

        async def execute(self, _: str, *__: Sequence[Command]) -> tuple[list[Reply], Address]:
            nonlocal answered
            is_busy.set()
            while not may_answer.is_set():
                await trio.lowlevel.checkpoint()
            answered += 1
            return [1], Address("127.0.0.1", 1)

        async def aclose(self) -> None:
            pass

    monkeypatch.setattr(load, "OutcomeReportingClient", SlowClient)
    plan = Plan("slow", workloads=(WorkloadPlan("append"),), operation_timeout_ms=10)
    history = History(plan, "nobody", 0, [])
    clients = load.LoadGenerator(plan, load.NodeAddresses([], []), HistoryRecorder(history, []))
    clients.start()
    assert is_busy.wait(10)
    clients.stop_clients()
    threading.Timer(0.1, may_answer.set).start()
    clients.wait_for_clients()
    clients.close()
    assert answered >= 1
    assert len(history.operations) == answered
