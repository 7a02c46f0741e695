"""The decorators that declare an accident, and the servers that it needs."""

from collections.abc import Callable
from typing import Any, Final

from attrs import frozen

from clustrio import LocalCluster, LocalSentinel

from .client import Observations

#: For accidents in which no node is meant to time out. This is Redis' default.
LONG_NODE_TIMEOUT_MS: Final = 15_000
#: For accidents that wait for the nodes to detect a failure.
NODE_TIMEOUT_MS: Final = 3_000
NODE_TIMEOUT_S: Final = NODE_TIMEOUT_MS / 1000


@frozen
class Accident:
    """A function that causes an accident, and returns what a client observed."""

    function: Callable[[Any], Observations]
    servers_class: type[LocalCluster | LocalSentinel]
    #: The keyword arguments for `servers_class`.
    arguments: dict[str, Any]
    #: The fields of `Safeguards`, or the directives, that each change the observations.
    depends_on: tuple[str, ...]
    #: Why a test cluster differs from Redis. Empty if it doesn't.
    difference: str

    @property
    def name(self) -> str:
        return self.function.__name__

    @property
    def title(self) -> str:
        """The first line of the function's docstring."""
        return (self.function.__doc__ or "").partition("\n")[0].removesuffix(".")


def in_cluster(
    *,
    depends_on: tuple[str, ...] = (),
    difference: str = "",
    node_timeout_ms: int = LONG_NODE_TIMEOUT_MS,
    **arguments: Any,
) -> Callable[[Callable[[LocalCluster], Observations]], Accident]:
    """Declare an accident that gets a running `LocalCluster(**arguments)`."""
    arguments["node_timeout_ms"] = node_timeout_ms
    return lambda function: Accident(function, LocalCluster, arguments, depends_on, difference)


def with_sentinel(
    *, depends_on: tuple[str, ...] = (), difference: str = "", **arguments: Any
) -> Callable[[Callable[[LocalSentinel], Observations]], Accident]:
    """Declare an accident that gets a running `LocalSentinel(**arguments)`."""
    arguments = {"replicas": 1, "sentinels": 1, "down_after_ms": 30_000} | arguments
    return lambda function: Accident(function, LocalSentinel, arguments, depends_on, difference)
