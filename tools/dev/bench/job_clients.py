"""Run tasks through a real job queue library. `job_queues.py` starts this in its own process.

    python -m clustrio.tools.dev.bench.job_clients WORKLOAD PORT

For each number on standard input, it runs that many tasks, and then prints "done".
"""

import asyncio
import multiprocessing
import sys
from collections.abc import Callable
from importlib import import_module
from typing import Any, Final

from clustrio.tools.local.shape import HOST

#: Runs the given number of tasks, and returns when all of them have finished.
TaskRunner = Callable[[int], object]
_TIMEOUT_S: Final = 120
_CONSUMER_COUNT: Final = 3


def _increment(number: int) -> int:
    return number + 1


def _start_celery_worker(port: int) -> Any:
    """Start a worker that lives as long as this process, and return the task that it runs."""
    from celery import Celery

    url = f"redis://{HOST}:{port}/0"
    app = Celery("jobs", broker=url, backend=url)
    task = app.task(_increment, name="increment")
    options = ["--pool=solo", "--without-gossip", "--without-mingle", "--loglevel=ERROR"]
    multiprocessing.get_context("fork").Process(
        target=app.worker_main, args=(["--quiet", "worker", *options],), daemon=True
    ).start()
    return task


def celery_with_results(port: int) -> TaskRunner:
    """Wait for the result of each task before sending the next, so the worker is always waiting."""
    task = _start_celery_worker(port)
    return lambda count: [task.delay(number).get(timeout=_TIMEOUT_S) for number in range(count)]


def celery_with_backlog(port: int) -> TaskRunner:
    """Send tasks without waiting, and only ask for the result of the last one."""
    task = _start_celery_worker(port)

    def run(count: int) -> None:
        for number in range(count - 1):
            task.apply_async((number,), ignore_result=True)
        task.delay(count).get(timeout=_TIMEOUT_S)

    return run


def rq(port: int) -> TaskRunner:
    """Enqueue jobs, and run them with the default worker, which forks for each job."""
    from redis import Redis
    from rq import Queue, Worker

    queue = Queue(connection=Redis(HOST, port))

    def run(count: int) -> None:
        jobs = [queue.enqueue("operator.add", number, 1) for number in range(count)]
        Worker([queue], connection=queue.connection).work(burst=True, logging_level="ERROR")
        assert jobs[-1].return_value() == count

    return run


def channels_redis(port: int) -> TaskRunner:
    """Send each message to a group of consumers, which wait for it on connections of their own."""
    layer_class = import_module("channels_redis.core").RedisChannelLayer
    sender, *consumers = (layer_class([(HOST, port)]) for _ in range(1 + _CONSUMER_COUNT))
    loop = asyncio.new_event_loop()
    channels = [loop.run_until_complete(each.new_channel()) for each in consumers]
    for channel in channels:
        loop.run_until_complete(sender.group_add("room", channel))

    async def run(count: int) -> None:
        for number in range(count):
            await asyncio.gather(
                *(each.receive(name) for each, name in zip(consumers, channels, strict=True)),
                sender.group_send("room", {"type": "chat.message", "number": number}),
            )
        # Each consumer removes its copy of the last message in the background.
        await asyncio.gather(*(asyncio.all_tasks() - {asyncio.current_task()}))

    return lambda count: loop.run_until_complete(run(count))


_WORKLOADS: Final = {
    each.__name__: each for each in (celery_with_results, celery_with_backlog, rq, channels_redis)
}

if __name__ == "__main__":
    run_tasks = _WORKLOADS[sys.argv[1]](int(sys.argv[2]))
    for line in sys.stdin:
        run_tasks(int(line))
        print("done", flush=True)
