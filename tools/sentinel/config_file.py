"""Read and update a sentinel's configuration file, which also stores its state."""

import os
from collections.abc import Sequence

from ...node.config import Config, ConfigFileError
from ...node.config.rewrite import RewriteError
from ...node.config.saving import replace_sentinel_lines
from ...node.config.syntax import split_args
from ...node.runtime.system.config_files import DiskFiles
from ...node.safeguards import ALL_SAFEGUARDS, Safeguards
from .core.state import SentinelState
from .core.storage import SettingError, apply_config_line, config_lines, load_order_key


def parse_configuration(
    text: str, now: int, safeguards: Safeguards = ALL_SAFEGUARDS
) -> tuple[Config, SentinelState]:
    """Parse a sentinel configuration, or raise a ConfigError that identifies the bad line."""
    config = Config(DiskFiles(), directory=os.getcwd(), is_sentinel=True)
    config.load(text)
    state = _parse_state(text, now, safeguards)
    state.own_port = (config.tls_replication and config.tls_port) or config.port
    state.own_password = config.requirepass or ""
    return config, state


def _parse_state(text: str, now: int, safeguards: Safeguards = ALL_SAFEGUARDS) -> SentinelState:
    """Parse the `sentinel` lines, or raise ConfigFileError."""
    lines: list[tuple[int, str, list[str]]] = []
    for number, line in enumerate(text.split("\n"), 1):
        tokens = [] if line.strip().startswith("#") else split_args(line) or []
        if len(tokens) > 1 and tokens[0].lower() == "sentinel":
            lines.append((number, line, tokens[1:]))
    state = SentinelState(my_id=os.urandom(20).hex(), safeguards=safeguards)
    for number, line, tokens in sorted(lines, key=lambda each: load_order_key(each[2])):
        try:
            apply_config_line(state, tokens, now)
        except SettingError as problem:
            raise ConfigFileError(number, line, str(problem)) from None
    return state


def rewrite_state(old_text: str, lines: Sequence[str]) -> str:
    """Return a file with new `sentinel` lines. Raise RewriteError unless they load unchanged."""
    text = replace_sentinel_lines(old_text, lines)
    try:
        loaded = config_lines(_parse_state(text, now=0))
    except ConfigFileError as failure:
        raise RewriteError.unloadable(
            f"'{_setting_name(failure.line)}': {failure.reason}"
        ) from None
    if changed := set(lines) ^ set(loaded):
        raise RewriteError.changed(f"'{_setting_name(min(changed))}'")
    return text


def _setting_name(line: str) -> str:
    """Return the start of a line, without the values, which may be secret."""
    return " ".join(line.split()[:2])
