"""Dependency injection: pass the parts of a node to the functions that need them.

A command or an INFO section declares the parts that it needs as parameters:

    @command("PUBLISH", ...)
    def publish(session: Session, args: list[bytes], pubsub: PubSub) -> bytes: ...

Parts are looked up once, when the node is built. Only the name of a type counts, so that a
standalone server can use the stand-ins in `cluster_mode.py`.
"""

from annotationlib import Format, get_annotations
from collections.abc import Callable
from functools import cache, partial
from itertools import takewhile
from typing import Any, Final, cast

from ..errors import CommandError

#: Only the cluster's parts are optional, so a missing part means that cluster mode is off.
_CLUSTER_DISABLED_ERROR: Final = CommandError(b"ERR This instance has cluster support disabled")


@cache
def _parameter_types(function: Callable[..., object], skip_count: int) -> dict[str, Any]:
    """Return the parameter types of `function`, skipping the first `skip_count` parameters."""
    code = getattr(function, "__code__", None)
    if code is None:
        return {}  # A callable from the compiled core.
    names = code.co_varnames[skip_count : code.co_argcount]
    # Some types are only imported for the type checker.
    annotations = get_annotations(function, format=Format.FORWARDREF)
    return {name: annotations[name] for name in names}


def _name_of(annotation: object) -> str:
    """Return the name of a class, or an empty string for an annotation such as `int | None`."""
    return getattr(annotation, "__name__", "")


class HandlerFactoryUsingParts:
    """A placeholder for a function that `make` creates from a node's parts when it's bound."""

    def __init__(self, make: Callable[..., Callable[..., Any]]) -> None:
        self.factory = make
        self.__doc__ = make.__doc__

    def __call__(self, *args: object) -> Any:
        raise TypeError("this function has to be bound to a node first")


class NodeParts:
    """The parts of one node."""

    def __init__(self) -> None:
        self._by_name: dict[str, object] = {NodeParts.__name__: self}

    def add[T](self, part: T, kind: type | None = None) -> T:
        """Register a part under its type, or under the Protocol `kind`."""
        name = (kind or type(part)).__name__
        assert name not in self._by_name, f"two parts are named {name}"
        self._by_name[name] = part
        return part

    def get[T](self, part_type: type[T]) -> T | None:
        """Return the part of the given type, or None if the node doesn't have one."""
        return cast("T | None", self._by_name.get(part_type.__name__))

    def __getitem__[T](self, part_type: type[T]) -> T:
        part = self.get(part_type)
        if part is None:
            raise _CLUSTER_DISABLED_ERROR
        return part

    def construct[T](self, part_type: Callable[..., T], *rest: object) -> T:
        """Create an object whose constructor takes parts first, and then `rest`."""
        type_names = map(_name_of, _parameter_types(part_type.__init__, 1).values())
        part_names = takewhile(self._by_name.__contains__, type_names)
        return part_type(*map(self._by_name.__getitem__, part_names), *rest)

    def call_with_parts[T](self, function: Callable[..., T]) -> T:
        """Call a function that takes only parts as parameters."""
        return self.bind(function, 0)()

    def bind[T](self, function: Callable[..., T], skip_count: int) -> Callable[..., T]:
        """Bind parts to the parameters of `function`, except for the first `skip_count`."""
        if isinstance(function, HandlerFactoryUsingParts):
            return self.call_with_parts(function.factory)
        part_types = _parameter_types(function, skip_count)
        if not part_types:
            return function
        parts = {name: self._by_name.get(_name_of(kind)) for name, kind in part_types.items()}
        if all(part is not None for part in parts.values()):
            return partial(function, **parts)

        def call_in_cluster(*args: Any) -> T:
            return function(*args, *[self[part_type] for part_type in part_types.values()])

        return call_in_cluster
