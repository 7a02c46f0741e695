"""The boundary between Clustrio and the operating system. See README.md."""

import os
import sys
from typing import Final

#: Setting this variable to 1 makes Linux run the portable code that all other systems run.
FORCE_PORTABLE_CODE_ENV_VAR: Final = "CLUSTRIO_PORTABLE"
#: Whether to use the features that only Linux has, such as epoll and /proc.
USES_LINUX_FEATURES: Final = (
    sys.platform == "linux" and os.environ.get(FORCE_PORTABLE_CODE_ENV_VAR) != "1"
)


class UnsupportedError(Exception):
    """A feature can't work on this operating system. The message is one line for the user."""
