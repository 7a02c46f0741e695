"""Works around features that Windows has and Wine 8 doesn't.

This file is installed as `sitecustomize.py` of the Windows interpreter, so Clustrio itself never
has to know about Wine. Other workarounds are in `interpreter.py` and `wine.py`.
"""

import socket
import sys
from importlib import import_module
from typing import Any

_KEEPALIVE_OPTIONS = [getattr(socket, f"TCP_KEEP{name}") for name in ("IDLE", "INTVL", "CNT")]
_original_setsockopt = socket.socket.setsockopt


def _wine_setsockopt(self: socket.socket, level: int, option: int, *value: Any) -> None:
    """Ignore the options for keepalive timing, which Wine rejects with error 10042."""
    if level != socket.IPPROTO_TCP or option not in _KEEPALIVE_OPTIONS:
        _original_setsockopt(self, level, option, *value)


if __name__ == "sitecustomize":
    socket.socket.setsockopt = _wine_setsockopt  # type: ignore[method-assign,assignment]
    # Wine's WMI sometimes crashes in `platform.uname`, which also works without this module.
    sys.modules["_wmi"] = None  # type: ignore[assignment]
    # Wine aborts a program that calls this function. Without it, `shutil.copy2` copies by itself.
    delattr(import_module("_winapi"), "CopyFile2")
