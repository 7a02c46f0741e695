"""Exceptions that are reported to the user.

Every AdminError includes a suggested next step. A UsageError only concerns the command line.

A command in a suggestion must be safe to run as printed. Build it with
`Cluster.hint_command_line()`, `Connection.hint_cli_command_line()` or
`command_line_with_overrides()`, which add the address and the connection options, and put it at the
end of a line.
"""


def join_hint_lines(*lines: str) -> str:
    """Join the steps of a suggestion, so that each command in them ends its line."""
    return "\n    ".join(lines)


class AdminError(Exception):
    """The command failed or found a problem. Results in exit code 1."""

    def __init__(self, text: str, hint: str) -> None:
        super().__init__(text)
        self.text = text
        #: The suggested next step.
        self.hint = hint


class ClassifiedAdminError(AdminError):
    """A failure whose `kind` is included in the JSON output, for use in scripts."""

    def __init__(self, kind: str, text: str, hint: str) -> None:
        super().__init__(text, hint)
        self.kind = kind


class UsageError(Exception):
    """The arguments are invalid. Results in exit code 2."""


class UnreachableError(AdminError):
    """A node is unreachable."""


class ReplyError(AdminError):
    """A node returned an error; `reply` is its text."""

    def __init__(self, address: str, command: str, reply: str, hint: str) -> None:
        super().__init__(f"{address} refuses {command}: {reply}", hint)
        self.reply = reply

    @property
    def error_code(self) -> str:
        """The first word of the reply, such as MOVED or BUSYKEY."""
        return self.reply.partition(" ")[0]
