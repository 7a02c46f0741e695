"""The sections of the benchmarks, in the order in which they run."""

from typing import Final

from .availability import AVAILABILITY
from .commands import COMMANDS
from .endurance.section import ENDURANCE
from .production.section import PRODUCTION
from .scale import SCALE
from .section import Section
from .settings.section import SETTINGS
from .startup import STARTUP

#: The documentation shows the results of these sections. The others only print theirs.
PUBLISHED_SECTIONS: Final[tuple[Section, ...]] = (
    COMMANDS,
    SETTINGS,
    STARTUP,
    AVAILABILITY,
    PRODUCTION,
    SCALE,
)
SECTIONS: Final = (*PUBLISHED_SECTIONS, ENDURANCE)
