"""Access checks for commands protected by directives such as `enable-debug-command`."""

from ..dispatch.session import Session
from ..errors import CommandError


def require_command_enabled(session: Session, name: str, setting: str) -> None:
    """Raise an error unless the command's `enable-*-command` setting allows this client."""
    if setting == "yes" or (setting == "local" and session.is_local):
        return
    directive = f"enable-{name.lower()}-command"
    raise CommandError(
        f"ERR {name} command not allowed. If the {directive} option is set to "
        '"local", you can run it from a local connection, otherwise you need to set this option '
        "in the configuration file, and then restart the server.".encode(),
    )
