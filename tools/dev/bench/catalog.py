"""The sections of the benchmarks, in the order in which they run."""

from typing import Final

from .endurance.section import ENDURANCE
from .section import Section

SECTIONS: Final[tuple[Section, ...]] = (ENDURANCE,)
