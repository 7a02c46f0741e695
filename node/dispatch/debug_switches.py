"""Switches that DEBUG sets for tests, except those that belong to a specific part."""

from attrs import define


@define
class DebugSwitches:
    """The debug switches of one node."""

    #: Pause all periodic tasks, except timeouts of blocked clients.
    cron_is_paused: bool = False
    #: Delete expired keys periodically.
    is_active_expiry_enabled: bool = True
    #: Ignore the checksums of serialized data.
    skip_checksums: bool = False
    #: Delay for each write to the AOF, in microseconds.
    aof_write_delay_us: int = 0
    #: Let scripts run commands that are not allowed in scripts.
    allow_noscript_commands: bool = False
