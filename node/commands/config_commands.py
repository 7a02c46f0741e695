"""CONFIG: reads and changes the configuration of the running node, and saves it to its file."""

from attrs import frozen

from ..config import Config, ConfigError, ConfigFileError
from ..config.rewrite import RewriteError
from ..config.syntax import decode_lossless, encode_lossless
from ..core import Loop
from ..dispatch.acl.accounts import Accounts
from ..dispatch.context import NodeContext
from ..dispatch.process import Process
from ..dispatch.registry import command, since
from ..dispatch.session import Session
from ..errors import SYNTAX_ERROR, CommandError
from ..info.traffic import TrafficStats
from ..persistence.loading import LoadingState
from ..resp.encoder import OK
from .container_commands import declare_container_command

_SUBCOMMAND_FLAGS = "admin noscript loading stale"

declare_container_command("CONFIG", "Manages the configuration.", "2.0.0", "5.0.0", group="server")


@command("CONFIG GET parameter:pattern...", _SUBCOMMAND_FLAGS)
@since("2.0.0", "O(N) in the number of directives and patterns")
def config_get(session: Session, args: list[bytes]) -> bytes:
    """Returns the directives that match the patterns, with their values."""
    flat: list[bytes] = []
    for name, text in session.context.config.get(map(decode_lossless, args[2:])):
        flat += (encode_lossless(name), encode_lossless(text))
    return session.encoder.bulk_map(flat)


@command("CONFIG SET (parameter value)...", _SUBCOMMAND_FLAGS)
@since(
    "2.0.0",
    "O(N) in the number of directives",
    tips="request_policy:all_nodes response_policy:all_succeeded",
)
def config_set(session: Session, args: list[bytes], loading: LoadingState) -> bytes:
    """Sets one or more directives atomically."""
    if len(args) % 2:
        raise SYNTAX_ERROR
    config = session.context.config
    pairs = [*map(decode_lossless, args[2:])]
    config.set(
        zip(pairs[::2], pairs[1::2], strict=True),
        is_local=session.is_local,
        is_loading=session.context.clock.is_loading_data or loading.is_async_loading,
    )
    for warning in config.warnings:
        session.context.log.warning(warning)
    config.warnings.clear()
    return OK


@command("CONFIG REWRITE", _SUBCOMMAND_FLAGS)
@since(
    "2.8.0",
    "O(N) in the length of the file",
    tips="request_policy:all_nodes response_policy:all_succeeded",
)
def config_rewrite(
    session: Session, args: list[bytes], accounts: Accounts, process: Process
) -> bytes:
    """Saves the configuration to its file, preserving comments."""
    return rewrite_config_file(session.context, accounts, process, shows_defaults=False)


def rewrite_config_file(
    context: NodeContext, accounts: Accounts, process: Process, *, shows_defaults: bool
) -> bytes:
    """Rewrite the configuration file and return the reply."""
    file = process.config_file
    if file is None:
        raise CommandError(b"ERR The server is running without a config file")
    try:
        old_text = file.read()
        rewritten = rewritten_config(
            old_text, context.config, accounts, shows_defaults=shows_defaults
        )
        if rewritten.text != old_text:
            file.replace(rewritten.text)
        problem = rewritten.problem
    except OSError as failure:
        problem = failure.strerror or str(failure)
    if problem:
        context.log.warning(f"CONFIG REWRITE failed: {problem}")
        raise CommandError(b"ERR Rewriting config file: " + encode_lossless(problem))
    context.log.notice("CONFIG REWRITE executed with success.")
    return OK


@frozen
class RewrittenConfig:
    """The text to store in the configuration file."""

    text: str
    #: Why a restart wouldn't restore every setting, or an empty string.
    problem: str = ""


def rewritten_config(
    old_text: str, config: Config, accounts: Accounts, *, shows_defaults: bool = False
) -> RewrittenConfig:
    """Return the new configuration file, or the old one if that is the only one that loads.

    One setting must not keep the others from being saved. Sentinel ignores an error from CONFIG
    REWRITE, so a promoted node would restart as a replica, and lose its writes.
    """
    text = config.rewrite(old_text, accounts.user_config_lines(), shows_defaults=shows_defaults)
    try:
        lost = _changes_lost_by_restart(text, config, accounts)
    except ConfigError as failure:
        reason = _describe_load_failure(failure)
        if _is_loadable(old_text, config, accounts):
            return RewrittenConfig(old_text, str(RewriteError.unloadable(reason)))
        return RewrittenConfig(text, f"The file was saved, but a restart would fail: {reason}")
    if not lost:
        return RewrittenConfig(text)
    return RewrittenConfig(
        text,
        f"The file was saved, but a restart would change {', '.join(lost)}. "
        "Check for an included file, option or directive that takes precedence",
    )


def _changes_lost_by_restart(text: str, config: Config, accounts: Accounts) -> list[str]:
    """Name the changes that a restart from `text` would undo, or raise ConfigError."""
    restarted = config.after_restart(text)
    directives = [f"'{name}'" for name in config.changes_missing_from(restarted)]
    users = [f"the user '{name}'" for name in accounts.changes_missing_from(restarted)]
    return directives + users


def _is_loadable(text: str, config: Config, accounts: Accounts) -> bool:
    try:
        _changes_lost_by_restart(text, config, accounts)
    except ConfigError:
        return False
    return True


def _describe_load_failure(failure: ConfigError) -> str:
    if not isinstance(failure, ConfigFileError):
        return str(failure)
    return failure.reason if failure.line_number is None else f"'{failure.line}': {failure.reason}"


@command("CONFIG RESETSTAT", _SUBCOMMAND_FLAGS)
@since("2.0.0", tips="request_policy:all_nodes response_policy:all_succeeded")
def config_resetstat(
    session: Session, args: list[bytes], traffic: TrafficStats, loop: Loop
) -> bytes:
    """Resets the statistics of INFO."""
    traffic.reset()
    loop.reset_thread_io_counts()
    loop.pipeline_count = 0
    loop.pipelined_requests = 0
    return OK
