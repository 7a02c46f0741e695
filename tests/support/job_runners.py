"""Fakes that run the background jobs and shard requests of in-memory nodes."""

from collections.abc import Callable
from typing import Any

from clustrio.extension import Error
from clustrio.node.dispatch.session import Session
from clustrio.node.extensions.work import (
    AllShardsRequest,
    DoneCallback,
    SuspendedCommands,
    ThreadJob,
)

from .memory_node import CommandArg, Failure, MemoryClient, MemoryNode

_NO_RESPONSE_ERROR = Error("it does not answer (from node 3)")


class InMemoryShard(MemoryNode):
    """An in-memory primary that sends its shard requests directly to the other test nodes."""

    def __init__(self, others: list[InMemoryShard], cluster_enabled: str = "yes") -> None:
        super().__init__(cluster_enabled=cluster_enabled)
        self._others = others
        self.is_down = False
        self._jobs: list[tuple[ThreadJob | AllShardsRequest, DoneCallback]] = []
        self.machine.parts[SuspendedCommands].set_executor(self)

    def start_job(
        self, session: Session, job: ThreadJob | AllShardsRequest, done: DoneCallback
    ) -> None:
        """Called by the node."""
        self._jobs.append((job, done))

    def call_and_wait(self, *args: CommandArg, client: MemoryClient | None = None) -> Any:
        """Send a command, run the background jobs that it starts, and return its reply."""
        client = client or self
        replies = client.send(args)
        while self._jobs:
            job, done = self._jobs.pop()
            if isinstance(job, ThreadJob):
                done(job.function(*job.arguments), None)
            elif any(each.is_down for each in self._others) and not job.allow_partial:
                done(None, _NO_RESPONSE_ERROR)
            else:
                done([each.handle_shard_request(job) for each in self._others], None)
        return (replies or client.take_pushed())[0]

    def handle_shard_request(self, request: AllShardsRequest) -> Any:
        if self.is_down:
            return _NO_RESPONSE_ERROR
        client = self.connect()
        client.call("HELLO", 3)
        reply = self.call_and_wait(*request.args, client=client)
        assert not isinstance(reply, Failure), reply
        return reply


class ManualJobRunner:
    """Queues background jobs until the test runs them."""

    def __init__(self) -> None:
        self.jobs: list[Callable[[], None]] = []

    def start_job(
        self, session: Session, job: ThreadJob | AllShardsRequest, done: DoneCallback
    ) -> None:
        assert isinstance(job, ThreadJob)
        self.jobs.append(lambda: done(job.function(*job.arguments), None))


def install_manual_job_runner(node: MemoryNode) -> ManualJobRunner:
    runner = ManualJobRunner()
    node.machine.parts[SuspendedCommands].set_executor(runner)
    return runner
