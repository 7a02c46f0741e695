"""Apply a configuration file at startup, line by line.

Each line is a directive, a file-only line such as `user` or `include`, or a setting of another
server or version that is skipped. `depth` is the nesting of `include` lines: 0 for the main file
and the options. Once all lines are applied, the combination of the directives is checked.
"""

import re
from collections.abc import Mapping
from typing import Final

from .declarations import (
    DIRECTIVES,
    FALLBACKS_FOR_UNSUPPORTED_VALUES,
    FILE_ONLY_DIRECTIVES,
    OBSOLETE_DIRECTIVES,
    UNSUPPORTED_NEWER_DIRECTIVES,
    UNSUPPORTED_SECURITY_DIRECTIVES,
    AllDirectives,
    find_directive_for_config_file,
)
from .declarations_cluster import DEFAULTS_CHANGED_BY_CLUSTER_JOIN
from .declarations_ignored import UNSUPPORTED_SEARCH_DIRECTIVES, UNSUPPORTED_SECURITY_OPTION_ERROR
from .directive import AnyDirective, InvalidConfigValueError
from .kinds import AutoComputedSize
from .state import DIRECTIVES_WITH_FILE_VARIANT, ConfigState, Origins
from .syntax import ConfigFileError, UnreadableFileError, split_args

INCLUDE_DEPTH_MAX: Final = 16
_BAD_DIRECTIVE: Final = "Bad directive or wrong number of arguments"
_WRONG_ARG_COUNT: Final = "wrong number of arguments"


def load_text(config: ConfigState, text: str) -> None:
    """Apply the contents of a configuration file, or raise `ConfigError`."""
    _load_lines(config, text, depth=0)
    for name in DIRECTIVES_WITH_FILE_VARIANT:
        if (conflict := config.file_variant_conflict(name)) is not None:
            raise ConfigFileError(None, "", conflict)
    for name, value in implied_defaults(config).items():
        if name not in config.origins.loaded_directives:
            _load_line(config, name, [value], depth=0)
    _check_cluster_directives(config)


def _check_cluster_directives(config: ConfigState) -> None:
    """Reject the directives that conflict with cluster mode, and override `databases`."""
    if config.cluster_join and not config.cluster_enabled:
        raise ConfigFileError(None, "", "cluster-join needs cluster-enabled yes")
    if config.cluster_enabled and config.replicaof is not None:
        raise ConfigFileError(None, "", "replicaof directive not allowed in cluster mode")
    if config.cluster_enabled and config.databases > 1:
        if "databases" in config.origins.loaded_directives:
            config.warnings.append(
                f"WARNING: Changing databases number from {config.databases} to 1 since we are"
                " in cluster mode",
            )
        config.store_value(AllDirectives.databases, 1)


def implied_defaults(config: ConfigState) -> Mapping[str, str]:
    """Return the defaults that differ from the declared ones because of other directives."""
    if config.cluster_join:
        return DEFAULTS_CHANGED_BY_CLUSTER_JOIN
    if isinstance(config.maxmemory, AutoComputedSize):
        return {"maxmemory-clients": DEFAULTS_CHANGED_BY_CLUSTER_JOIN["maxmemory-clients"]}
    return {}


def record_command_line(origins: Origins, lines: str) -> None:
    """Record the lines that came from options. They must already have been loaded."""
    origins.command_line = lines
    for name, *args in filter(None, map(split_args, lines.split("\n"))):
        if name.lower() == "user":
            origins.external_user_names.add(args[0])
        elif (directive := DIRECTIVES.get(name.lower())) is not None:
            origins.command_line_args[directive.name] = args


def _load_lines(config: ConfigState, text: str, depth: int) -> None:
    for number, raw in enumerate(text.partition("\0")[0].split("\n"), start=1):
        line = raw.strip(" \t\r\n")
        if not line or line.startswith("#"):
            continue
        tokens = split_args(line)
        if tokens is None:
            reason = "Unbalanced quotes in configuration line"
            raise ConfigFileError(number, _redact_line(config, line), reason)
        if not tokens:
            continue
        try:
            _load_line(config, tokens[0].lower(), tokens[1:], depth)
        except InvalidConfigValueError as error:
            raise ConfigFileError(number, _redact_line(config, line), error.reason) from None


def _redact_line(config: ConfigState, line: str) -> str:
    """Return a line for an error message, without its arguments if they may be secret."""
    name = re.split(r"[ \t=:]", line, maxsplit=1)[0]
    is_secret = config.is_sensitive(name.strip("\"'")) or name.lower() in ("user", "sentinel")
    return f"{name} (redacted)" if is_secret and name != line else line


def _load_line(config: ConfigState, name: str, args: list[str], depth: int) -> None:
    directive = find_directive_for_config_file(name)
    if directive is not None:
        if depth:
            config.origins.included_directives.add(directive.name)
        _load_directive(config, directive, args)
    elif name == "include" and len(args) == 1:
        _include(config, args[0], depth)
    elif name in FILE_ONLY_DIRECTIVES and _is_arg_count_in_bounds(
        len(args), FILE_ONLY_DIRECTIVES[name]
    ):
        _load_file_only_directive(config, name, args, depth)
    else:
        _skip_or_reject_line(config, name, args, depth)


def _skip_or_reject_line(config: ConfigState, name: str, args: list[str], depth: int) -> None:
    """Handle a line that sets nothing here. Raise InvalidConfigValueError unless it is harmless."""
    if name in OBSOLETE_DIRECTIVES and len(args) == 1:
        return
    if name in UNSUPPORTED_NEWER_DIRECTIVES and args:
        config.warn_about_no_effect(name)
    elif name in UNSUPPORTED_SECURITY_DIRECTIVES and args:
        if " ".join(args).lower() != UNSUPPORTED_SECURITY_DIRECTIVES[name]:
            raise InvalidConfigValueError(UNSUPPORTED_SECURITY_OPTION_ERROR)
    elif name in UNSUPPORTED_SEARCH_DIRECTIVES:
        raise InvalidConfigValueError(UNSUPPORTED_SEARCH_DIRECTIVES[name])
    elif "." in name:  # The setting of a Redis module.
        if not args:
            raise InvalidConfigValueError(_BAD_DIRECTIVE)
        config.warn_about_no_effect(name)
    elif name == "sentinel":
        # A sentinel parses these lines itself, but only in its main file.
        if args and (depth or not config.is_sentinel):
            raise InvalidConfigValueError("sentinel directive while not in sentinel mode")
    else:
        raise InvalidConfigValueError(_BAD_DIRECTIVE + _did_you_mean_hint(name))


def _load_directive(config: ConfigState, directive: AnyDirective, args: list[str]) -> None:
    if directive.value_kind.takes_multiple_args:
        if len(args) == 1 and args[0]:
            # A single quoted argument may contain all values, as in `--bind "127.0.0.1 ::1"`.
            args = split_args(args[0]) or []
    elif len(args) != 1:
        raise InvalidConfigValueError(_WRONG_ARG_COUNT)
    elif fallback := FALLBACKS_FOR_UNSUPPORTED_VALUES.get((directive.name, args[0].lower())):
        config.warnings.append(
            f"'{directive.name} {args[0]}' is not available here: using '{fallback}' instead."
        )
        args = [fallback]
    current = config.value_of(directive)
    is_first = directive.name not in config.origins.loaded_directives
    config.store_value(directive, directive.parse_in_file(args, current, is_first))
    config.check_file_name(directive, " ".join(args))
    config.origins.loaded_directives.add(directive.name)
    if directive.name == "dir":
        reason = config.change_directory()
        if reason is not None:
            raise InvalidConfigValueError(reason)
    config.warn_if_unsupported(directive)


def _load_file_only_directive(config: ConfigState, name: str, args: list[str], depth: int) -> None:
    config.file_only_lines.append((name, args))
    if name == "user" and depth:
        config.origins.external_user_names.add(args[0])
    if name == "loadmodule":
        config.warn_about_no_effect(name)


def _include(config: ConfigState, path: str, depth: int) -> None:
    if depth >= INCLUDE_DEPTH_MAX:
        raise InvalidConfigValueError(
            f"include directives are nested more than {INCLUDE_DEPTH_MAX} deep"
        )
    if config.file_system is None:
        raise UnreadableFileError(path, "this configuration has no access to files")
    paths = [path]
    if any(letter in path for letter in "*?["):
        paths = config.file_system.glob(path)
    text = ""
    for each in paths:
        if text and not text.endswith("\n"):
            text += "\n"  # Otherwise, the previous file's last line would continue in this file.
        try:
            text += config.file_system.read(each)
        except OSError as failure:
            raise UnreadableFileError(each, failure.strerror or str(failure)) from None
    _load_lines(config, text, depth + 1)


def _did_you_mean_hint(name: str) -> str:
    """Return a "Did you mean" hint for an unknown directive, or an empty string."""
    if name in FILE_ONLY_DIRECTIVES or name in OBSOLETE_DIRECTIVES or name == "include":
        return ""
    import difflib  # Imported lazily to avoid slowing down a normal startup.

    close = difflib.get_close_matches(name, [*DIRECTIVES, *FILE_ONLY_DIRECTIVES], n=1, cutoff=0.75)
    return f". Did you mean '{close[0]}'?" if close else ""


def _is_arg_count_in_bounds(count: int, bounds: tuple[int, int | None]) -> bool:
    lowest, highest = bounds
    return lowest <= count and (highest is None or count <= highest)
