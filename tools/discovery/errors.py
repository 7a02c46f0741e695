"""The exceptions that this package shares with `tools/local`."""


class LocalServerError(Exception):
    """The base class for errors raised by local servers and clusters."""


class NodeDownError(LocalServerError):
    """A node that is needed is stopped or paused, or has crashed."""


class WaitTimeoutError(LocalServerError):
    """A wait timed out. The message describes the condition that was still unmet."""


# Tracebacks should show the name that users import, such as `clustrio.NodeDownError`.
for _error in (LocalServerError, NodeDownError, WaitTimeoutError):
    _error.__module__ = "clustrio"
