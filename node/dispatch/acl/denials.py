"""The reasons why a request can be denied."""

from enum import IntEnum

from attrs import frozen


class DenialReason(IntEnum):
    """The missing permission. If several selectors deny a request, the highest is reported."""

    DATABASE = 0
    COMMAND = 1
    KEY = 2
    AUTH = 3
    CHANNEL = 4

    @property
    def acl_log_name(self) -> bytes:
        """The name shown in ACL LOG."""
        return self.name.lower().encode()


@frozen
class Denial:
    """A denied request. `arg_index` is the index of the offending argument, or 0 if none."""

    reason: DenialReason
    arg_index: int = 0
