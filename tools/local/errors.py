"""Exceptions raised by local servers and clusters."""

from ..discovery.errors import LocalServerError as LocalServerError
from ..discovery.errors import NodeDownError as NodeDownError
from ..discovery.errors import WaitTimeoutError as WaitTimeoutError


class PortInUseError(LocalServerError):
    """A requested port or its cluster bus port is in use. `port` is the client port."""

    def __init__(self, port: int, text: str) -> None:
        super().__init__(text)
        #: The port that is in use.
        self.port = port


class NodeStartError(LocalServerError):
    """A node failed to start. The message includes the end of its log."""


class NotSupportedError(LocalServerError):
    """The operation is not supported for this kind of node."""


# Tracebacks should show the name that users import, such as `clustrio.PortInUseError`.
for _error in (NodeStartError, PortInUseError):
    _error.__module__ = "clustrio"


def crash_error(name: str, log: str) -> NodeDownError:
    """Return the error for a crash, which undoing a fault must not hide."""
    end = "\n".join(log.splitlines()[-20:])[-3000:]
    return NodeDownError(
        f"{name} has crashed, which no injected fault explains. Its log ends with:\n{end}\n"
        "To start it again, use restart()"
    )


def reject_gevent() -> None:
    """Raise NodeStartError if gevent or eventlet has replaced the threads and sockets."""
    # Imported lazily, so that importing the public exceptions stays cheap.
    from ...node.platforms import hosting

    if library := hosting.find_green_thread_library():
        raise NodeStartError(
            f"Clustrio can't run in a process that {library} has monkey-patched. Run the server "
            "in a separate process instead, as with 'clustrio run -- pytest', and connect to "
            "REDIS_URL"
        )
