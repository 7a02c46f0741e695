"""Classify the failures of an import as temporary or permanent."""

from typing import Final

from ..failures import ClassifiedAdminError

#: Errors that go away once a node has started, a failover has ended or a script has returned.
_TEMPORARY_ERRORS: Final = (
    "ASK ", "BUSY ", "CLUSTERDOWN", "LOADING", "MASTERDOWN", "MISCONF", "MOVED ", "NOREPLICAS",
    "READONLY", "REDIRECT ", "TRYAGAIN", "UNBLOCKED", "ERR max number of clients",
)  # fmt: skip
#: How a server rejects a command that it doesn't have, or that the user may not run.
COMMAND_UNAVAILABLE_ERRORS: Final = ("NOPERM", "ERR unknown", "ERR Unknown")
RAISE_LIMITS_HINT: Final = "raise proto-max-bulk-len and client-query-buffer-limit on the target"
ADD_MEMORY_HINT: Final = "raise maxmemory on the target or add shards, then run the command again"
_MAX_KEY_BYTES_SHOWN: Final = 200


class TransientImportError(Exception):
    """A connection broke or the topology changed. The remedy is to reconnect and make a pass."""

    def __init__(self, text: str, *, is_disconnection: bool = False) -> None:
        super().__init__(text)
        #: Whether the server closed the connection, as opposed to a timeout or an error reply.
        self.is_disconnection = is_disconnection


def format_key(key: bytes) -> str:
    """Format a key for an error message."""
    suffix = "..." if len(key) > _MAX_KEY_BYTES_SHOWN else ""
    return repr(key[:_MAX_KEY_BYTES_SHOWN].decode(errors="backslashreplace")) + suffix


def is_temporary_error(reply: str) -> bool:
    """Return whether a command that failed with this error may succeed later."""
    return reply.startswith(_TEMPORARY_ERRORS)


def error_for_reply(
    node: str, request: str, reply: str
) -> TransientImportError | ClassifiedAdminError:
    """Return the exception for an error reply."""
    if request == "AUTH":
        # The error for an unknown command repeats its arguments, which include the password.
        reply = reply.partition(", with args")[0]
    text = f"{node} rejected {request}: {reply}"
    if is_temporary_error(reply):
        return TransientImportError(text)
    if reply.startswith("OOM"):
        return ClassifiedAdminError("target-full", text, ADD_MEMORY_HINT)
    if "invalid bulk length" in reply:
        return ClassifiedAdminError("too-large", text, RAISE_LIMITS_HINT)
    if reply.startswith(("NOAUTH", "WRONGPASS")) or request == "AUTH":
        hint = "check the credentials: --from for the source, --user and --pass for the target"
    elif reply.startswith("NOPERM"):
        hint = "grant the user the permissions that the migration guide lists"
    elif request.startswith("RESTORE"):
        hint = "use a target that supports this data type, or convert or delete the key"
    else:
        hint = "check the server's log and version (Redis 7.0 or later is required)"
    return ClassifiedAdminError("refused", text, hint)


def unexpected_reply_error(reply: object) -> ClassifiedAdminError:
    """Return the exception for a reply that has the wrong type or format."""
    return ClassifiedAdminError(
        "refused",
        f"a server sent an unexpected reply: {str(reply)[:200]}",
        "make sure that both addresses belong to Redis, Valkey or Clustrio servers",
    )


def unreachable_error(failure: TransientImportError) -> ClassifiedAdminError:
    """Return the exception for a temporary failure that the command doesn't retry."""
    hint = "check the addresses, the TLS options and the servers, then run the command again"
    return ClassifiedAdminError("unreachable", str(failure), hint)
