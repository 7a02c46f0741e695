"""Sets the process title that `ps` and `top` show for a node: role and address.

Without it, all nodes of a local cluster would look the same.
"""

import sys
from typing import Final

from ...config import Config
from ...config.declarations_network import TITLE_TOKEN_PATTERN
from ...platforms import process

SERVER_NAME: Final = "clustrio-server"


def invoked_name() -> str:
    """Return the name this process was invoked with, or a default under `python -m`."""
    name = sys.argv[0]
    return SERVER_NAME if name.endswith("__main__.py") else name


def keep_title_updated(config: Config, name: str, config_path: str) -> None:
    """Set the process title from `proc-title-template`, now and after each change."""

    def show() -> None:
        if config.set_proc_title:
            process.set_title(format_title(config, name, config_path))

    config.on_change("proc-title-template", show)
    show()


def format_title(config: Config, name: str, config_path: str) -> str:
    """Fill in the template."""
    port = config.port or config.tls_port
    host = config.bind[0] if config.bind else "*"
    values = {
        "title": name,
        "listen-addr": f"{host}:{port}" if port else config.unixsocket or "",
        "server-mode": "" if config.server_mode == "standalone" else f"[{config.server_mode}]",
        "port": str(config.port),
        "tls-port": str(config.tls_port),
        "unixsocket": config.unixsocket or "",
        "config-file": config_path,
    }
    return TITLE_TOKEN_PATTERN.sub(
        lambda part: part[0][0] if part[1] is None else values[part[1]], config.proc_title_template
    ).strip()
