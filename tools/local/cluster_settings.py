"""The arguments of `LocalCluster`, after validation."""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from attrs import frozen

from .engine import CommandLine
from .errors import LocalServerError
from .node import Node
from .shape import with_absolute_extension_paths
from .system_load import timeout_scale_factor

THREADS_MODE: Final = "threads"
PROCESSES_MODE: Final = "processes"


@frozen(kw_only=True)
class ClusterSettings:
    """What a user has asked for. The docstring of `LocalCluster` describes the arguments."""

    #: None stands for the shape of a saved cluster, or else for the default.
    primaries: int | None
    replicas: int | None
    mode: str
    server: CommandLine | Mapping[int, CommandLine] | None
    mixes_servers: bool
    starts_formed: bool
    is_self_managed: bool
    first_port: int | None
    #: None for a temporary directory.
    directory: Path | None
    discards_saved_data: bool
    #: None if the timeout should adapt to the machine's load.
    node_timeout_ms: int | None
    is_like_redis: bool
    seed: int
    directives: tuple[tuple[str, str], ...]
    extra_directives_for_node: Callable[[Node], Mapping[str, str]]
    start_timeout_s: float

    @property
    def keeps_data(self) -> bool:
        """Whether the nodes' files outlast the cluster."""
        return self.directory is not None


def resolve_mode(requested: str | None, server: object) -> str:
    """Return how to run the nodes, or raise LocalServerError if the request is impossible."""
    # Threads share the GIL, which is too slow when each of them also has to wait for a CPU.
    mode = requested or (
        PROCESSES_MODE if server is not None or timeout_scale_factor() > 1 else THREADS_MODE
    )
    if mode not in (THREADS_MODE, PROCESSES_MODE):
        raise LocalServerError(
            f"mode must be {THREADS_MODE!r} or {PROCESSES_MODE!r}, not {requested!r}"
        )
    if mode == THREADS_MODE and server is not None:
        raise LocalServerError("an external server cannot run in a thread: use mode='processes'")
    return mode


def validate_options(options: Mapping[str, str]) -> tuple[tuple[str, str], ...]:
    """Return the directives for all nodes, or raise LocalServerError for an unsupported one."""
    options = {name.lower(): value for name, value in options.items()}
    if options.get("cluster-enabled", "yes").lower() == "no":
        raise LocalServerError(
            "for a standalone server, use clustrio.Server() or clustrio up --single"
        )
    if options.get("requirepass-file"):
        raise LocalServerError("a local cluster doesn't support requirepass-file: use requirepass")
    if options.get("tls-port", "0") != "0":
        raise LocalServerError(
            f"the nodes of a local cluster can't all listen on tls-port {options['tls-port']}: "
            "to test TLS, use a single server, or start the nodes yourself"
        )
    if password := options.get("requirepass"):
        options = {"masterauth": password, **options}
    return tuple(with_absolute_extension_paths(options))
