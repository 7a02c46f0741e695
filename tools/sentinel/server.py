"""The sentinel process: a server without data that provides the core's clock and I/O.

Outputs are executed in order. **State is persisted before any other process can observe it.** If it
can't be written, the commands that would expose it are not sent.
"""

import os
import random
import subprocess
import time
from typing import Any, Final

import trio
from attrs import evolve

from ...node.commands import load_families
from ...node.commands.config_commands import rewritten_config
from ...node.config import Config
from ...node.config.rewrite import RewriteError
from ...node.config.syntax import encode_lossless
from ...node.dispatch.acl.catalog import catalog
from ...node.dispatch.registry import declared_commands, replace_command_table
from ...node.features.pubsub import PubSub
from ...node.persistence.files import NoFiles
from ...node.platforms import shell, sockets, threads
from ...node.runtime.live_settings import ServerConfigFile
from ...node.runtime.server import Server
from ...node.runtime.system.clock import update_clock
from ...node.runtime.system.log import RedisLog
from . import commands, settings_commands  # noqa: F401
from .config_file import rewrite_state
from .connections import InstanceConnection
from .core import messages
from .core.core import SentinelCore
from .core.state import SentinelState
from .core.turn import SentinelTurn
from .sentinel import COMMANDS, Sentinel

EXIT_SIMULATED_CRASH: Final = 99
#: The regular server commands that sentinels also support.
_INHERITED_SERVER_COMMANDS: Final = (
    "ACL", "AUTH", "CLIENT", "COMMAND", "HELLO", "PING", "QUIT", "RESET", "SHUTDOWN",
    "SUBSCRIBE", "UNSUBSCRIBE", "PSUBSCRIBE", "PUNSUBSCRIBE",
)  # fmt: skip
#: A nonexistent signal number, reported for scripts that could not be started.
_SCRIPT_NOT_STARTED_SIGNAL: Final = 99


def now_ms() -> int:
    """Return the monotonic time in milliseconds."""
    return time.monotonic_ns() // 1_000_000


def install_sentinel_commands() -> None:
    """Replace this process's command table with the sentinel commands."""
    load_families()
    shared = {name: declared_commands()[name] for name in _INHERITED_SERVER_COMMANDS}
    client_subcommands = {**shared["CLIENT"].subcommands}
    del client_subcommands["NO-TOUCH"]  # Sentinels have no keys.
    shared["CLIENT"] = evolve(shared["CLIENT"], subcommands=client_subcommands)
    replace_command_table(shared | COMMANDS)
    catalog.cache_clear()  # A forked process has inherited the catalog of a data node.


class _NoDataPersistence(NoFiles):
    def prepare_shutdown(self, save: bool | None, force: bool) -> bool:
        """Succeed without saving, even if SAVE was requested, because there is no data."""
        return True


class SentinelServer(Server):
    """A sentinel server. Call `install_sentinel_commands` before creating one."""

    def __init__(self, state: SentinelState, config: Config, log: RedisLog, path: str) -> None:
        super().__init__(config, log, path)
        self._config_file = ServerConfigFile(path)
        #: Connections to instances, keyed by the IDs that the core assigns.
        self.instance_connections: dict[int, InstanceConnection] = {}
        self._script_processes: dict[int, trio.Process] = {}
        self._nursery: trio.Nursery | None = None
        self._tick_wakeup_event = trio.Event()
        self._unsaved_config_lines: tuple[str, ...] | None = None
        self._saved_acl_user_lines: list[str] = []
        machine = self.machine
        self._pubsub = machine.parts[PubSub]
        core = SentinelCore(state, random.Random(), now_ms())
        self.sentinel = machine.parts.add(Sentinel(core, now_ms, self.execute_outputs))
        machine.persistence.set_data_files(_NoDataPersistence())
        # Disable the fast path, which would run some commands as a data node does.
        machine.gate.require_gate_for_all_clients("sentinel", enabled=True)

    async def run(self) -> int:
        """Serve until shutdown is requested, and return the process's exit code."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            nursery.start_soon(self._tick_loop)
            await super().run()
            for script in self._script_processes.values():
                script.terminate()
            nursery.cancel_scope.cancel()
        return self.exit_code

    async def _load_data_and_announce_ready(self, task_status: trio.TaskStatus[None]) -> None:
        """Announce readiness immediately, because there is no data to load."""
        self._announce_ready()
        task_status.started()

    async def _run_replica_link(self) -> None:
        """Do nothing, because a sentinel never replicates."""

    async def _tick_loop(self) -> None:
        """Tick the core whenever work is due."""
        core = self.sentinel.core
        accounts = self.machine.accounts
        self.log.notice(f"Sentinel ID is {core.state.my_id}")
        self.execute_outputs(core.start(now_ms()))
        while True:
            self._tick_wakeup_event = trio.Event()
            update_clock(self.machine.clock)
            self.plane.flush_woken_clients()
            with trio.move_on_after(max(0, core.next_tick_at - now_ms()) / 1000):
                await self._tick_wakeup_event.wait()
            if now_ms() >= core.next_tick_at:
                self.execute_outputs(core.tick(now_ms()))
            if (
                accounts.user_config_lines() != self._saved_acl_user_lines
                and self._unsaved_config_lines is None
            ):
                self.execute_outputs(
                    core.run_request(SentinelTurn.request_config_save, now_ms())[1]
                )

    # ---- outputs ---------------------------------------------------------------------------------

    def step(self, event: messages.Input) -> None:
        """Pass an event to the core, and execute the resulting outputs."""
        if isinstance(event, messages.ConnectionClosed):
            self.instance_connections.pop(event.connection, None)
        try:
            outputs = self.sentinel.core.step(event, now_ms())
        except Exception as bug:
            # A bug triggered by one instance's reply must not stop the monitoring of the others.
            self.log.exception(f"Internal error while handling {type(event).__name__}", bug)
            return
        self.execute_outputs(outputs)

    def execute_outputs(self, outputs: messages.Outputs) -> bool:
        """Execute the core's outputs, and return whether all required state was persisted."""
        assert self._nursery is not None
        is_saved = self._save_config_file(outputs.config_lines_to_save)
        for event in outputs.events:
            self._log_and_publish(event)
        if outputs.must_crash:
            self.log.warning("Sentinel CRASH because of SENTINEL simulate-failure")
            os._exit(EXIT_SIMULATED_CRASH)
        for number in outputs.connections_to_close:
            if (connection := self.instance_connections.pop(number, None)) is not None:
                connection.cancel_scope.cancel()
        for request in outputs.connections_to_open:
            connection = InstanceConnection(request, self.step)
            self.instance_connections[request.connection] = connection
            contexts = self.tls.maybe_replication_contexts()
            self._nursery.start_soon(connection.run, contexts, self.config.bind_source_addr or None)
        withheld: list[messages.SendCommand] = []
        for command in outputs.commands_to_send:
            if command.requires_saved_state and not is_saved:
                withheld.append(command)
            elif (connection := self.instance_connections.get(command.connection)) is not None:
                connection.send(command)
        for script in outputs.scripts_to_run:
            self._nursery.start_soon(self._run_script, script)
        for job in outputs.scripts_to_kill:
            if job in self._script_processes:
                self._script_processes[job].kill()
        for host in outputs.hosts_to_resolve:
            self._nursery.start_soon(self._resolve_hostname, host)
        for command in withheld:
            self.step(
                messages.ReplyReceived(
                    command.connection, command.command_kind, command.instance, None
                )
            )
        self._tick_wakeup_event.set()
        return is_saved

    def _save_config_file(self, lines: tuple[str, ...] | None) -> bool:
        """Write any new or still unsaved state to the configuration file, and return success."""
        if lines is None:
            lines = self._unsaved_config_lines
        if lines is None:
            return True
        users = self.machine.accounts.user_config_lines()
        try:
            old_text = self._config_file.read()
            rewritten = rewritten_config(old_text, self.config, self.machine.accounts)
            new_text = rewrite_state(rewritten.text, lines)
            if new_text != old_text:
                self._config_file.replace(new_text)
        except (OSError, RewriteError) as failure:
            if isinstance(failure, RewriteError):
                self.sentinel.rewrite_error = str(failure)
            if self._unsaved_config_lines is None:
                self.log.warning(
                    "WARNING: Sentinel was not able to save the new configuration on disk!!!: "
                    f"{failure}. This sentinel will not vote or lead a failover "
                    "until the configuration is saved."
                )
            self._unsaved_config_lines = lines
            return False
        if rewritten.problem not in ("", self.sentinel.rewrite_error):
            self.log.warning(f"Problem with the saved directives or users: {rewritten.problem}")
        self.sentinel.rewrite_error = rewritten.problem
        self._unsaved_config_lines = None
        self._saved_acl_user_lines = users
        return True

    def _log_and_publish(self, event: messages.Event) -> None:
        self.log.write(event.level.name.lower(), f"{event.name} {event.text}")
        if event.level is not messages.LogLevel.DEBUG:
            self._pubsub.publish(encode_lossless(event.name), encode_lossless(event.text))

    async def _resolve_hostname(self, host: str) -> None:
        try:
            ips = await sockets.resolve(host)
        except OSError as failure:
            self.log.warning(f"Failed to resolve hostname '{host}': {failure.strerror}")
            return
        self.step(messages.HostResolved(host, ips[0]))

    async def _run_script(self, request: messages.RunScript) -> None:
        # Windows ignores start_new_session, but trio's annotations don't allow it there.
        options: dict[str, Any] = {"stdin": subprocess.DEVNULL, "start_new_session": True}
        try:
            command = shell.resolve_untrusted_command(request.args)
            process = await threads.open_process(command, **options)
        except OSError:
            self.step(messages.ScriptEnded(request.job_id, 0, _SCRIPT_NOT_STARTED_SIGNAL))
            return
        self._script_processes[request.job_id] = process
        self.step(messages.ScriptStarted(request.job_id, process.pid))
        status = await process.wait()
        del self._script_processes[request.job_id]
        self.step(messages.ScriptEnded(request.job_id, max(status, 0), max(-status, 0)))
