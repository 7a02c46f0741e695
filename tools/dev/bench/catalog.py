"""The sections of the benchmarks, in the order in which they run."""

from typing import Final

from .availability import AVAILABILITY
from .durable import DURABLE_SHARDS
from .endurance.section import ENDURANCE
from .failover import FAILOVER
from .gossip_scale import GOSSIP_SCALE
from .migration import MIGRATION
from .scale import SCALE
from .cache import CACHE
from .commands import COMMANDS
from .section import Section
from .startup import STARTUP
from .throughput import THROUGHPUT

SECTIONS: Final[tuple[Section, ...]] = (
    FAILOVER,
    AVAILABILITY,
    DURABLE_SHARDS,
    MIGRATION,
    SCALE,
    GOSSIP_SCALE,
    ENDURANCE,
    COMMANDS,
    THROUGHPUT,
    STARTUP,
    CACHE,
)
