"""Decide which lines CONFIG REWRITE writes. `rewrite.py` puts them into the text of the file.

A restart applies the file, the files that it includes, and then the options. The new lines must
restore the current settings in that context, without overriding a pending edit of an included file.
"""

from collections.abc import Collection, Iterable, Sequence

from .declarations import (
    DIRECTIVES,
    FILE_ONLY_DIRECTIVES,
    UNSUPPORTED_NEWER_DIRECTIVES,
    UNSUPPORTED_SECURITY_DIRECTIVES,
    AllDirectives,
    find_directive_for_config_file,
)
from .directive import AnyDirective, RewriteLine
from .loading import implied_defaults
from .rewrite import ConfigRewriter
from .state import ConfigState
from .syntax import quote_arg_if_needed


def rewritten_text(
    config: ConfigState,
    on_disk: ConfigState,
    old_text: str,
    user_lines: Sequence[str] | None,
    *,
    shows_defaults: bool,
) -> str:
    """Return the new contents of the file. `on_disk` is what a restart would load from the old."""
    rewriter = ConfigRewriter(_directive_name_of_line)
    rewriter.load_existing_text(old_text)
    included = set(on_disk.origins.included_directives)
    if rewriter.has_includes:
        # Deleting a line from an included file is a pending edit too.
        included |= config.origins.included_directives
    always_written = DIRECTIVES if shows_defaults else implied_defaults(config)
    _write_directives(rewriter, config, included, always_written)
    if config.aclfile:
        rewriter.replace_directive_lines("user", [])
    elif user_lines is not None and not on_disk.aclfile:
        external_names = config.origins.external_user_names | on_disk.origins.external_user_names
        _write_users(rewriter, user_lines, external_names)
    return rewriter.rewritten_text()


def _write_directives(
    rewriter: ConfigRewriter,
    config: ConfigState,
    included: Collection[str],
    always_written: Collection[str],
) -> None:
    for directive in AllDirectives.directives():
        name = directive.name
        if name == "dir" and _has_relative_dir_option(config):
            continue  # A restart resolves the option against the file's `dir`.
        if name not in included:
            lines = _lines_for_rewrite(config, directive, is_forced=name in always_written)
            rewriter.replace_directive_lines(name, lines)
        elif name in config.origins.runtime_directives:
            rewriter.override_includes(name, _overriding_lines(config, directive))


def _write_users(
    rewriter: ConfigRewriter, user_lines: Sequence[str], external_names: Iterable[str]
) -> None:
    """Write the users, except for those that an included file or an option defines."""
    external_prefixes = tuple(f"{quote_arg_if_needed(name)} " for name in external_names)
    own_lines = [line for line in user_lines if not line.startswith(external_prefixes)]
    rewriter.replace_directive_lines(
        "user", [RewriteLine(line, is_appended_if_missing=True) for line in own_lines]
    )


def unsaved_directives(config: ConfigState, restarted: ConfigState) -> list[str]:
    """Return the directives that were set at runtime, and that differ after a restart."""
    return [
        name
        for name in sorted(config.origins.runtime_directives)
        if name not in config.origins.command_line_args
        and _saved_form(config, DIRECTIVES[name]) != _saved_form(restarted, DIRECTIVES[name])
    ]


def replace_sentinel_lines(old_text: str, lines: Iterable[str]) -> str:
    """Return a configuration file in which `lines` replace all `sentinel ...` lines."""
    rewriter = ConfigRewriter(_directive_name_of_line)
    rewriter.load_existing_text(old_text)
    rewriter.replace_lines_starting_with("sentinel", lines)
    return rewriter.rewritten_text()


def _has_relative_dir_option(config: ConfigState) -> bool:
    option = config.origins.command_line_args.get("dir")
    return option is not None and not option[0].startswith("/")


def _saved_form(config: ConfigState, directive: AnyDirective) -> frozenset[str]:
    """Return a value in a form that ignores computed sizes and repeated save points."""
    return frozenset(line.arguments for line in _lines_for_rewrite(config, directive))


def _lines_for_rewrite(
    config: ConfigState, directive: AnyDirective, *, is_forced: bool = False
) -> list[RewriteLine]:
    """Return a directive's lines. `is_forced` appends them even if the value is the default."""
    if directive.name == "save" and config.is_sentinel:
        return []
    if directive.name == "replicaof" and config.cluster_enabled:
        return []  # A cluster stores its replication topology in nodes.conf.
    value = config.value_of(directive)
    lines = directive.value_kind.lines_for_rewrite(value, directive.default)
    if directive.name == "databases" and config.cluster_enabled:
        return [RewriteLine(line.arguments, is_appended_if_missing=False) for line in lines]
    if is_forced:
        return [RewriteLine(line.arguments, is_appended_if_missing=True) for line in lines]
    return lines


def _overriding_lines(config: ConfigState, directive: AnyDirective) -> list[str]:
    """Return the arguments of lines that restore a value, whatever earlier lines have set."""
    kind = directive.value_kind
    lines = [line.arguments for line in _lines_for_rewrite(config, directive)]
    if directive.name == "save" and config.save:
        return [kind.unset_value_text, *lines]  # Save points add to those of earlier lines.
    if not lines and directive.name == "bind":
        return [config.format_value("bind")]  # The default, which usually has no line.
    return lines or [kind.unset_value_text]


def _directive_name_of_line(tokens: list[str]) -> str | None:
    name = tokens[0].lower()
    directive = find_directive_for_config_file(name)
    if directive is not None:
        return directive.name
    if name == "sentinel":
        return " ".join(tokens[:2]).lower()
    is_kept = name in {
        *FILE_ONLY_DIRECTIVES,
        *UNSUPPORTED_NEWER_DIRECTIVES,
        *UNSUPPORTED_SECURITY_DIRECTIVES,
    }
    return name if is_kept else None
