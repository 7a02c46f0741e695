"""A deployment of plain processes, managed the way Kubernetes manages the chart's pods.

All nodes start with the same command, except for their name, machine and zone. Each start uses a
new address.
"""

import os
import shutil
import signal
import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from itertools import cycle
from pathlib import Path
from typing import Final

from attrs import evolve

from clustrio.slots.address import Address
from clustrio.tools.admin.connection import ConnectionOptions
from clustrio.tools.dev.server_process import RunningProcess
from clustrio.tools.dev.workloads.rolling_restart import not_ready_reason
from clustrio.tools.local.ports import reserve_port

from ..support.admin_commands import Result, run_admin
from ..support.forked import fork_server
from ..support.waiting import GENEROUS_TIMEOUT_S, wait_for
from .deployment import Pod, Setup

_SECRET: Final = "0123456789abcdef"
_MACHINES: Final = ("a", "b", "c")
#: The pool is small, so that a node often gets another node's former address.
_HOSTS: Final = tuple(f"127.0.0.{number}" for number in range(10, 20))


class ProcessDeployment:
    """See `Deployment`."""

    password = "the password"
    node_timeout_ms = 2_000

    def __init__(self, directory: Path, name: str = "cache") -> None:
        self._directory = directory
        self._name = name
        self.setup = Setup()
        self._exits = ExitStack()
        self._hosts = cycle(_HOSTS)
        self._pods: dict[int, Pod] = {}
        self._processes: dict[int, RunningProcess] = {}
        self._port = 0
        self._http_port = 0

    def access(self, user: str = "admin") -> ConnectionOptions:
        """Return the same credentials for all users, since only the chart defines them."""
        return ConnectionOptions(password=self.password)

    def install(self, setup: Setup) -> None:
        reserved = [reserve_port(), reserve_port()]
        for each in reserved:
            self._exits.callback(each.release)
        self.setup = setup
        (self._port, self._http_port) = (each.port for each in reserved)
        self._start(range(setup.node_count))
        wait_for(self.all_pods_ready)

    def uninstall(self) -> None:
        self._stop(list(self._pods), signal.SIGKILL)
        for directory in filter(Path.is_dir, list(self._directory.glob(f"{self._name}-*"))):
            shutil.rmtree(directory)
        self._exits.close()

    def second_deployment(self) -> ProcessDeployment:
        return ProcessDeployment(self._directory, "other")

    def pods(self) -> Mapping[int, Pod]:
        return dict(self._pods)

    def all_pods_ready(self) -> bool:
        assert not self.crash_count(), f"a node has ended; see the logs in {self._directory}"
        for pod in list(self._pods.values()):
            with suppress(ConnectionError):
                is_ready = not not_ready_reason(self._http_port, pod.address.host)
                self._pods[pod.number] = evolve(pod, is_ready=is_ready)
        return all(pod.is_ready for pod in self._pods.values())

    def crash_count(self) -> int:
        return sum(process.poll() is not None for process in self._processes.values())

    def admin(self, *args: str) -> Result:
        address = self._pods[min(self._pods)].address
        return run_admin(args[0], address, *args[1:], extra={"REDISCLI_AUTH": self.password})

    def upgrade(self) -> None:
        for number in sorted(self._pods, reverse=True):
            self.delete([number])
            wait_for(self.all_pods_ready)

    def reshape(self, shards: int, replicas: int) -> str:
        setup = evolve(self.setup, shards=shards, replicas=replicas)
        names = [f"{self._name}-{number}" for number in range(setup.node_count)]
        args = (f"--shards={shards}", f"--replicas={replicas}", "--wait-empty-except", *names)
        result = self.admin("shape", *args)
        if result.code:
            return result.out + result.err
        self.setup = setup
        surplus = [number for number in self._pods if number >= setup.node_count]
        self._stop(surplus, signal.SIGTERM)
        self._start(range(len(self._pods), setup.node_count))
        return ""

    def roll_back(self) -> None:
        assert self.reshape(self.setup.shards, self.setup.replicas) == ""

    def drain(self, machine: str) -> None:
        for number in self._numbers_on(machine):
            self._stop([number], signal.SIGTERM)
            self._start([number], [each for each in _MACHINES if each != machine])
            wait_for(self.all_pods_ready)

    def delete(self, numbers: Collection[int], *, with_volumes: bool = False) -> None:
        self._stop(numbers, signal.SIGTERM, with_volumes=with_volumes)
        self._start(numbers)

    @contextmanager
    def pod_kept_down(self, number: int) -> Iterator[None]:
        self._stop([number], signal.SIGTERM)
        yield
        self._start([number])

    @contextmanager
    def machine_powered_off(self, machine: str) -> Iterator[None]:
        numbers = self._numbers_on(machine)
        for number in numbers:
            os.kill(self._processes[number].pid, signal.SIGSTOP)
        yield
        self._stop(numbers, signal.SIGKILL)
        self._start(numbers, [machine])

    @contextmanager
    def pod_address_reused(self, number: int, *, has_secret: bool) -> Iterator[Address]:
        address = self._pods[number].address
        name = f"{self._name}-stranger-{has_secret}"
        home = Address("127.0.0.9", self._port)
        args = ["--cluster-shards", "1", "--cluster-replicas", "0"]
        args += ["--cluster-secret", _SECRET if has_secret else _SECRET[::-1]]
        foreign_node = self._fork(name, home, [*args, "--cluster-join", home.host])
        try:
            run_admin("shape", home, "--wait", "--pass", self.password).assert_exit_code()
        finally:
            foreign_node.terminate()
            foreign_node.wait()
        self._stop([number], signal.SIGTERM)
        foreign_node = self._fork(name, address, [*args, "--cluster-join", address.host])
        try:
            yield address
        finally:
            foreign_node.kill()
            foreign_node.wait()
        self._start([number])

    def back_up(self) -> None:
        self.admin("backup", str(self._directory / "backups"), "--keep=2").assert_exit_code()

    def restore(self) -> None:
        self.admin("restore", str(self._directory / "backups"), "--yes").assert_exit_code()

    def _numbers_on(self, machine: str) -> list[int]:
        return [pod.number for pod in self._pods.values() if pod.machine == machine]

    def _start(self, numbers: Collection[int], machines: Collection[str] = _MACHINES) -> None:
        for number in numbers:
            taken = {pod.address.host for pod in self._pods.values()}
            address = Address(next(host for host in self._hosts if host not in taken), self._port)
            machine = min(machines, key=lambda each: len(self._numbers_on(each)))
            self._pods[number] = Pod(number, address, machine, f"zone-{machine}", time.time())
        setup = self.setup
        # List all addresses, instead of a DNS name that resolves to them.
        args = ["--cluster-join", *(pod.address.host for pod in self._pods.values())]
        args += ["--cluster-secret", _SECRET, "--save", ""]
        args += ["--cluster-shards", str(setup.shards), "--cluster-replicas", str(setup.replicas)]
        args += ["--appendonly", "yes" if setup.has_volumes else "no"]
        args += ["--cluster-durable", "yes" if setup.is_durable else "no"]
        for pod in map(self._pods.__getitem__, numbers):
            own = ["--availability-zone", pod.zone, "--cluster-machine", pod.machine]
            name = f"{self._name}-{pod.number}"
            self._processes[pod.number] = self._fork(name, pod.address, args + own)

    def _fork(self, name: str, address: Address, args: list[str]) -> RunningProcess:
        args = [*args, "--bind", address.host, "--bind-source-addr", address.host]
        args += ["--port", str(self._port), "--http-port", str(self._http_port)]
        args += ["--requirepass", self.password]
        args += ["--cluster-announce-human-nodename", name]
        args += ["--cluster-node-timeout", str(self.node_timeout_ms)]
        (self._directory / name).mkdir(exist_ok=True)
        with (self._directory / f"{name}.log").open("ab") as log:
            return fork_server(args, self._directory / name, log)

    def _stop(
        self, numbers: Collection[int], signal_number: int, *, with_volumes: bool = False
    ) -> None:
        processes = [self._processes.pop(number) for number in numbers]
        for number, process in zip(numbers, processes, strict=True):
            del self._pods[number]
            if process.poll() is None:
                os.kill(process.pid, signal_number)
        for number, process in zip(numbers, processes, strict=True):
            process.wait(GENEROUS_TIMEOUT_S)
            if with_volumes or not self.setup.has_volumes:
                shutil.rmtree(self._directory / f"{self._name}-{number}")
