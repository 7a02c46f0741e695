"""All configuration directives, each declared once, and the redis.conf syntax.

`Config()` has the default values. `parse_command_line`, `join_config_sources` and `Config.load`
apply the operator's settings. `get`, `set` and `rewrite` implement the CONFIG commands.
"""

from .kinds import MemoryOrPercent
from .special_kinds import HostAndPort, OutputBufferLimit, OutputBufferLimits, SavePoint
from .state import ConfigFileSystem
from .store import Config
from .syntax import (
    CommandLine,
    CommandLineError,
    CommandLineMode,
    ConfigError,
    ConfigFileError,
    UnreadableFileError,
    join_config_sources,
    parse_command_line,
)

__all__ = [
    "CommandLine",
    "CommandLineError",
    "CommandLineMode",
    "Config",
    "ConfigError",
    "ConfigFileError",
    "ConfigFileSystem",
    "HostAndPort",
    "MemoryOrPercent",
    "OutputBufferLimit",
    "OutputBufferLimits",
    "SavePoint",
    "UnreadableFileError",
    "join_config_sources",
    "parse_command_line",
]
