"""The descriptor that declares a configuration directive in a class body.

* The declaration is the single source of truth. CONFIG GET, SET and REWRITE, the configuration
  file, the command line and `cluster.conf.example` are all derived from it.
* `Directive` is a non-data descriptor (it has no `__set__`). Values are stored in the instance's
  `__dict__`, so reading `config.port` is as fast as reading a plain attribute.
* A `ValueKind` parses and formats values of one type, but doesn't store them.
"""

from collections.abc import Callable, Sequence
from enum import Flag, auto
from typing import Any, Self, overload

from attrs import frozen


class InvalidConfigValueError(Exception):
    """An invalid value; `reason` is Redis' error message."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


class Trait(Flag):
    """Special properties of a directive."""

    NONE = 0
    #: Can only be set at startup.
    IMMUTABLE = auto()
    #: CONFIG SET requires `enable-protected-configs`.
    PROTECTED = auto()
    #: The value must not appear in the slow log, MONITOR or the log file.
    SENSITIVE = auto()
    #: CONFIG GET only returns the directive when it is requested by its exact name.
    HIDDEN = auto()
    #: CONFIG SET can't change the directive while the dataset is loading.
    NOT_WHILE_LOADING = auto()
    #: The value refers to something that can change, such as a file, so setting the same value
    #: again counts as a change.
    REAPPLIED_IF_UNCHANGED = auto()
    #: CONFIG SET accepts the current value of this immutable directive. Tools that set every
    #: directive to its current value only skip those that are immutable in Redis.
    ACCEPTS_CURRENT_VALUE = auto()


@frozen
class RewriteLine:
    """The arguments of a line that CONFIG REWRITE writes.

    If `is_appended_if_missing` is true, the line is added even if the file didn't contain the
    directive.
    """

    arguments: str
    is_appended_if_missing: bool


class ValueKind[T]:
    """Parser and formatter for values of one type."""

    #: Whether the value can consist of several arguments.
    takes_multiple_args = False

    #: The arguments for an absent value.
    unset_value_text = '""'

    #: The possible values, for the example file; empty if there are no restrictions.
    allowed_values_hint = ""

    def parse(self, args: Sequence[str], current: T) -> T:
        """Parse a value, or raise `InvalidConfigValueError`. `current` is the previous value."""
        raise NotImplementedError

    def parse_in_file(self, args: Sequence[str], current: T, is_first: bool) -> T:
        """Parse a value in a configuration file, where a directive can occupy several lines."""
        return self.parse(args, current)

    def format_for_config_get(self, value: T) -> str:
        """Format a value for CONFIG GET, in a form that CONFIG SET accepts."""
        raise NotImplementedError

    def format_for_file(self, value: T) -> str:
        """Format a single-line value for CONFIG REWRITE."""
        return self.format_for_config_get(value)

    def lines_for_rewrite(self, value: T, default: T) -> list[RewriteLine]:
        """Return the configuration file lines for a value; empty if it must be omitted."""
        return [RewriteLine(self.format_for_file(value), is_appended_if_missing=value != default)]


class Directive[T]:
    """A directive. On a class, the attribute is the declaration; on an instance, the value."""

    def __init__(
        self,
        kind: ValueKind[T],
        default: T,
        doc: str = "",
        traits: Trait = Trait.NONE,
        *,
        alias: str | None = None,
        validate: Callable[[T], str | None] | None = None,
        normalize: Callable[[T], T] | None = None,
        name: str = "",
    ) -> None:
        #: Defaults to the attribute name, with hyphens instead of underscores.
        self.name = name
        self.value_kind = kind
        self.default = default
        self.doc = doc
        self.traits = traits
        self.alias = alias
        self._validator = validate
        self._normalizer = normalize
        self.attribute_name = ""
        self.section = ""

    def __set_name__(self, owner: type, attribute: str) -> None:
        self.attribute_name = attribute
        self.name = self.name or attribute.replace("_", "-")
        self.section = getattr(owner, "section", "")

    @overload
    def __get__(self, instance: None, owner: type) -> Self: ...

    @overload
    def __get__(self, instance: object, owner: type) -> T: ...

    def __get__(self, instance: object | None, owner: type) -> Self | T:
        # On an instance, Python only calls this if __dict__ has no value for the attribute.
        return self if instance is None else self.default

    @property
    def is_documented(self) -> bool:
        """Whether the example file and the reference list this directive.

        Hidden directives are internal, except for secrets, which are hidden to protect the value.
        """
        return not self.has_trait(Trait.HIDDEN) or self.has_trait(Trait.SENSITIVE)

    @property
    def is_clustrio_only(self) -> bool:
        """Whether neither Redis nor Valkey has this directive, according to its description."""
        return "Not available in Redis" in self.doc

    def has_trait(self, trait: Trait) -> bool:
        """Return whether the directive has any of the given traits."""
        return bool(self.traits & trait)

    @property
    def is_supported(self) -> bool:
        """Whether the directive has an effect. Ignored directives have no section."""
        return bool(self.section)

    def parse(self, args: Sequence[str], current: T) -> T:
        """Parse and validate a value from CONFIG SET, or raise `InvalidConfigValueError`."""
        return self._validate_and_normalize(self.value_kind.parse(args, current))

    def parse_in_file(self, args: Sequence[str], current: T, is_first: bool) -> T:
        """Parse and validate a value from a file or the command line.

        Raises `InvalidConfigValueError` if the value is invalid.
        """
        return self._validate_and_normalize(self.value_kind.parse_in_file(args, current, is_first))

    def _validate_and_normalize(self, value: T) -> T:
        if self._validator is not None:
            reason = self._validator(value)
            if reason is not None:
                raise InvalidConfigValueError(reason)
        return value if self._normalizer is None else self._normalizer(value)


# For collections of directives with different value types. Each declaration keeps its precise type.
AnyDirective = Directive[Any]


class DirectiveSection:
    """Base class for directive declarations. Each subclass declares one section."""

    section = ""

    @classmethod
    def directives(cls) -> list[AnyDirective]:
        """Return the directives of this class and its bases, in declaration order."""
        found: list[AnyDirective] = []
        for base in cls._bases_in_order():
            found += [value for value in vars(base).values() if isinstance(value, Directive)]
        return found

    @classmethod
    def _bases_in_order(cls) -> list[type]:
        # The MRO lists a class before its bases, and the bases from left to right.
        return [base for base in cls.__mro__ if issubclass(base, DirectiveSection)]
