"""Run a server as the only purpose of its process, once its configuration has been read."""

import contextlib
import sys
from collections.abc import Callable

from ..config import Config, ConfigError
from ..platforms import files, process, signals
from ..version import CLUSTRIO_VERSION, REDIS_VERSION
from .clients.idle import ServeWhileIdleClock
from .clients.listeners import CannotListenError
from .server import Server, startup_banner
from .system.crashes import enable_crash_reports, run_or_exit_without_memory
from .system.garbage import tune_garbage_collector
from .system.import_reserve import IMPORT_RESERVE
from .system.log import RedisLog
from .system.process_title import invoked_name, keep_title_updated

ServerFactory = Callable[[Config, RedisLog, str], Server]


def _write_pid_file(path: str, log: RedisLog) -> None:
    """Write the process ID to a file. A failure doesn't stop the server."""
    try:
        files.write_bytes(path, b"%d\n" % process.current_pid())
    except OSError as failure:
        log.warning(f"Cannot write the pid file {path}: {failure.strerror}")


def run_server(
    config: Config, path: str, make_server: ServerFactory, on_configured: Callable[[], None]
) -> int:
    """Start the server, run it, and return the exit code.

    on_configured: called when the server has accepted its configuration, before it listens.
    """
    log = RedisLog(config.logfile, config.loglevel)
    log.warning("oO0OoO0OoO0Oo Clustrio is starting oO0OoO0OoO0Oo")
    log.warning(
        f"Clustrio version={CLUSTRIO_VERSION}, compatible with Redis version={REDIS_VERSION}, "
        f"bits=64, pid={process.current_pid()}, just started",
    )
    if path or len(sys.argv) > 1:
        log.warning("Configuration loaded")
    else:
        log.warning(
            "Warning: no config file specified, using the default config. In order to specify a "
            "config file use clustrio-server /path/to/redis.conf",
        )
    for warning in config.warnings:
        log.warning(warning)
    signals.ignore_hangups()
    enable_crash_reports(config)
    keep_title_updated(config, invoked_name(), path)
    try:
        server = make_server(config, log, path)
        on_configured()
        server.open_listeners()
    except ConfigError as failure:
        print(failure.fatal_message(REDIS_VERSION), file=sys.stderr)
        return 1
    except CannotListenError as failure:
        log.warning(str(failure))
        return 1
    # Wait until the ports and files are locked, or a second server that is refused would overwrite
    # the ID of the running one.
    if config.pidfile or config.daemonize:
        _write_pid_file(config.pidfile or "/var/run/redis.pid", log)
    if config.always_show_logo or (not config.logfile and sys.stdout.isatty()):
        log.write_raw(startup_banner(config))
    else:
        log.notice(f"Running mode={config.server_mode}, port={config.port}.")
    log.warning("Server initialized")
    IMPORT_RESERVE.install()
    tune_garbage_collector()
    exit_code = run_or_exit_without_memory(server.run, log, ServeWhileIdleClock(server.plane))
    with contextlib.suppress(OSError):
        sys.stdout.flush()
    return exit_code
