"""Drops the packets of real nodes, in a private network namespace.

This requires Linux, nftables and iproute2, and either root or unprivileged user namespaces.
"""

import os
import pickle
import re
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from clustrio.node.platforms import children
from clustrio.tools.local.errors import LocalServerError

_IN_NAMESPACE_ENV_VAR: Final = "CLUSTRIO_IN_NETWORK_NAMESPACE"
_table_numbers: Final = count()


def run_in_namespace[T](function: Callable[[], T]) -> T:
    """Call a picklable function in a new process that only has its own loopback interface."""
    with TemporaryDirectory() as directory:
        path = Path(directory, "call")
        path.write_bytes(pickle.dumps((sys.path, pickle.dumps(function))))
        command = ["unshare", "--map-root-user", "--net", sys.executable, "-m", __name__, str(path)]
        if code := subprocess.call(command, env={**os.environ, _IN_NAMESPACE_ENV_VAR: "1"}):
            raise LocalServerError(f"the process in the network namespace exited with code {code}")
        result: T = pickle.loads(path.read_bytes())
        return result


def _require_private_namespace() -> None:
    if _IN_NAMESPACE_ENV_VAR not in os.environ:
        raise LocalServerError("the network can only be changed inside run_in_namespace()")


def machine_host(number: int) -> str:
    """Return the IP address of a `routed_machine`."""
    return f"10.0.{number}.2"


@contextmanager
def routed_machine(number: int) -> Iterator[tuple[str, ...]]:
    """Create a namespace whose router is this one. Yield the prefix that runs a command in it."""
    _require_private_namespace()
    Path("/proc/sys/net/ipv4/ip_forward").write_bytes(b"1")
    # The namespace outlives its servers, so that it refuses connections after a crash.
    command = ["unshare", "--net", "sh", "-c", "echo; exec cat"]
    with children.start(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout is not None
        holder.stdout.readline()
        prefix = ("nsenter", f"--net=/proc/{holder.pid}/ns/net")
        device = f"machine{number}"
        router = f"10.0.{number}.1"
        outside = (
            f"link add {device} type veth peer name eth0 netns {holder.pid}\n"
            f"address add {router}/24 dev {device}\nlink set {device} up\n"
        )
        inside = (
            f"address add {machine_host(number)}/24 dev eth0\nlink set eth0 up\nlink set lo up\n"
            f"route add default via {router}\n"
        )
        subprocess.run(["ip", "-batch", "-"], input=outside, text=True, check=True)
        subprocess.run([*prefix, "ip", "-batch", "-"], input=inside, text=True, check=True)
        yield prefix


def drop_packets(*matches: str, hook: str = "input") -> str:
    """Drop the packets that match any of these nftables expressions. Return the table's name.

    The `forward` hook has the packets between routed machines, and `prerouting` has all that they
    send. In the `output` hook, the sender would get an error instead of silence.
    """
    _require_private_namespace()
    table = f"fault{next(_table_numbers)}"
    rules = "".join(f"{each} drop\n" for each in matches)
    chain = f"chain faults {{\ntype filter hook {hook} priority 0\n{rules}}}"
    text = f"table inet {table} {{\n{chain}\n}}\n"
    subprocess.run(["nft", "-f", "-"], input=text, text=True, check=True)
    return table


@contextmanager
def dropping_packets(*matches: str, hook: str = "input") -> Iterator[None]:
    """Drop packets like `drop_packets`, until the end of the block."""
    table = drop_packets(*matches, hook=hook)
    try:
        yield
    finally:
        subprocess.run(["nft", "delete", "table", "inet", table], check=True)


def packets_of(pids: Sequence[int]) -> list[str]:
    """Return expressions that match the current listeners and connections of some processes."""
    command = ["ss", "--tcp", "--all", "--numeric", "--processes", "--no-header"]
    ports = set()
    pairs = set()
    for line in subprocess.check_output(command, text=True).splitlines():
        if any(int(pid) in pids for pid in re.findall(r"pid=(\d+)", line)):
            own, peer = (address.rpartition(":")[2] for address in line.split()[3:5])
            if peer == "*":
                ports.add(own)
            else:
                pairs |= {f"{own} . {peer}", f"{peer} . {own}"}
    if not ports:
        raise LocalServerError(f"none of the processes {list(pids)} has a listening socket")
    sets = {"tcp sport": ports, "tcp dport": ports, "tcp sport . tcp dport": pairs}
    return [f"{field} {{ {', '.join(each)} }}" for field, each in sets.items() if each]


def _main(path: Path) -> None:
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    # pytest imports test modules from a directory that it adds to the path.
    sys.path[:], function = pickle.loads(path.read_bytes())
    path.write_bytes(pickle.dumps(pickle.loads(function)()))


if __name__ == "__main__":
    _main(Path(sys.argv[1]))
