"""Binds cached class methods, so that `Shop.product.invalidate(7)` receives the class.

`classmethod` doesn't call the `__get__` method of the object that it wraps. Nor does it pass on
`__set_name__`, so the class body needs a separate object that replaces it.
"""

import inspect
from typing import Any

from .blocking import BlockingCached
from .function import Cached


class CachedClassMethod(classmethod):  # type: ignore[type-arg]
    """A `classmethod` that lets the cached function bind itself to the class."""

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        return self.__func__.__get__(owner or type(instance), type)


class _ClassMethodReplacer:
    def __init__(self, class_body: dict[str, Any]) -> None:
        self._class_body = class_body

    def __set_name__(self, owner: type, own_name: str) -> None:
        delattr(owner, own_name)
        for name, value in [*self._class_body.items()]:
            if type(value) is classmethod and isinstance(value.__func__, Cached | BlockingCached):
                # NamedTuple copies the rest of the class body to the class after this call.
                self._class_body[name] = CachedClassMethod(value.__func__)
                setattr(owner, name, self._class_body[name])


def prepare_enclosing_class(function: object) -> None:
    """If a method's class is being defined, arrange to replace its cached class methods."""
    class_name = getattr(function, "__qualname__", "").rpartition(".")[0]
    frame = inspect.currentframe()
    while frame is not None and frame.f_code.co_qualname != class_name:
        frame = frame.f_back
    if frame is not None:
        frame.f_locals["__clustrio_class_methods__"] = _ClassMethodReplacer(frame.f_locals)
