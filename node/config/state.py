"""The state of a configuration: the directives' values, and where they came from.

This is the base class of `Config`. It contains what CONFIG SET (`store.py`), loading a file
(`loading.py`) and CONFIG REWRITE (`saving.py`) share. Code outside this package uses `Config`.
"""

from typing import Any, Final, Protocol

from attrs import define, field

from .declarations import DIRECTIVES, AllDirectives
from .directive import AnyDirective, Directive, InvalidConfigValueError, Trait

_SENTINEL_DEFAULT_PORT: Final = 26379
_FILE_NAME_DIRECTIVES: Final = ("dbfilename", "appendfilename", "appenddirname")
#: Directives that can be replaced by a directive with the suffix `-file`.
DIRECTIVES_WITH_FILE_VARIANT: Final = ("requirepass", "cluster-secret")
#: Additions to the warning that a directive has no effect.
_NO_EFFECT_HINTS: Final = {
    "tls-auto-reload-interval": " The TLS files are always reloaded when they change.",
    "sanitize-dump-payload": " Payloads are always validated.",
    "syslog-enabled": " Use 'logfile', or collect the standard output.",
    "lazyfree-lazy-user-del": " Use UNLINK to free large values in the background.",
}


class ConfigFileSystem(Protocol):
    """The file system operations that `Config` needs. All methods may raise OSError."""

    def read(self, path: str) -> str:
        """Return the contents of a file."""
        ...

    def glob(self, pattern: str) -> list[str]:
        """Return the matching paths in sorted order."""
        ...

    def change_directory(self, path: str) -> str:
        """Change the working directory and return its absolute path."""
        ...

    def is_valid_file_name(self, name: str) -> bool:
        """Return whether this system accepts `name` as the name of an ordinary file."""
        ...

    def for_dry_run(self, directory: str) -> ConfigFileSystem:
        """Return a view of the same files that has its own working directory."""
        ...


@define
class Origins:
    """Where the settings came from. CONFIG REWRITE needs this to decide which lines to write."""

    #: The directives that were set at startup, by the file, an included file or an option.
    loaded_directives: set[str] = field(factory=set)
    #: The loaded directives that an included file has set.
    included_directives: set[str] = field(factory=set)
    #: The directives that have been set since startup. They take precedence over included files.
    runtime_directives: set[str] = field(factory=set)
    #: The users that included files and options define. Another line would be a duplicate.
    external_user_names: set[str] = field(factory=set)
    #: The options as configuration lines. A restart will apply them again, after the file.
    command_line: str = ""
    #: The arguments of each directive among the options.
    command_line_args: dict[str, list[str]] = field(factory=dict)


class ConfigState(AllDirectives):
    """The values of all directives, which start as the defaults."""

    def __init__(
        self, files: ConfigFileSystem | None, directory: str, *, is_sentinel: bool
    ) -> None:
        self.file_system = files
        #: The base for relative extension paths when there is no configuration file.
        self.start_directory = directory
        #: Whether the server is a sentinel, which has no data.
        self.is_sentinel = is_sentinel
        self.origins = Origins()
        #: Lines such as `user` and `rename-command`, in file order.
        self.file_only_lines: list[tuple[str, list[str]]] = []
        #: Messages for the operator. The runtime logs and clears them.
        self.warnings: list[str] = []
        self._warned_directives: set[str] = set()
        for directive in AllDirectives.directives():
            self.store_value(directive, directive.default)
        self.store_value(AllDirectives.dir, directory)
        if is_sentinel:
            self.store_value(AllDirectives.port, _SENTINEL_DEFAULT_PORT)
            # Other sentinels must be able to connect.
            self.store_value(AllDirectives.protected_mode, value=False)

    def __setattr__(self, name: str, value: object) -> None:
        if isinstance(getattr(AllDirectives, name, None), Directive):
            raise AttributeError(f"{name} must be changed with Config.set")
        super().__setattr__(name, value)

    def value_of(self, directive: AnyDirective) -> Any:
        return self.__dict__[directive.attribute_name]

    def store_value[T](self, directive: Directive[T], value: T) -> None:
        """Store a value, without validating it, calling hooks or recording its origin."""
        self.__dict__[directive.attribute_name] = value

    def format_value(self, name: str) -> str:
        """Return a directive's value in the format of CONFIG GET."""
        directive = DIRECTIVES[name.lower()]
        text: str = directive.value_kind.format_for_config_get(
            self.__dict__[directive.attribute_name]
        )
        return text

    def is_sensitive(self, name: str) -> bool:
        """Return whether a directive's value must be redacted."""
        directive = DIRECTIVES.get(name.lower())
        return directive is not None and directive.has_trait(Trait.SENSITIVE)

    def file_variant_conflict(self, name: str) -> str | None:
        """Return an error message if both `name` and `name-file` are set."""
        has_both = self.format_value(name) and self.format_value(f"{name}-file")
        return f"{name} cannot be combined with {name}-file" if has_both else None

    def check_file_name(self, directive: AnyDirective, name: str) -> None:
        """Reject names that lead out of `dir` on this system, such as `C:x` or `NUL` on Windows."""
        if (
            directive.name in _FILE_NAME_DIRECTIVES
            and self.file_system
            and not self.file_system.is_valid_file_name(name)
        ):
            raise InvalidConfigValueError(f"{name!r} is not a valid file name on this system")

    def change_directory(self) -> str | None:
        """Make `dir` the working directory, and store its absolute path. Return any error."""
        if self.file_system is None:
            return None
        try:
            self.store_value(AllDirectives.dir, self.file_system.change_directory(self.dir))
        except OSError as failure:
            return failure.strerror or str(failure)
        return None

    def warn_if_unsupported(self, directive: AnyDirective) -> None:
        if not directive.is_supported and self.value_of(directive) != directive.default:
            self.warn_about_no_effect(directive.name)

    def warn_about_no_effect(self, name: str) -> None:
        """Add a warning that a directive has no effect, unless there has already been one."""
        if name not in self._warned_directives:
            self._warned_directives.add(name)
            self.warnings.append(
                f"Directive '{name}' is accepted, but has no effect in Clustrio."
                + _NO_EFFECT_HINTS.get(name, "")
            )
