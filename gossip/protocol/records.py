"""A decorator for records created thousands of times per second, such as messages.

Type checkers see it as attrs' `frozen`. Immutability isn't enforced at runtime, because that would
more than double the cost of creating a record.
"""

from functools import partial
from typing import TYPE_CHECKING

from attrs import define

if TYPE_CHECKING:
    from attrs import frozen as record
else:
    record = partial(define, unsafe_hash=True)

__all__ = ["record"]
