"""The sections of the benchmarks, in the order in which they run."""

from typing import Final

from .section import Section

SECTIONS: Final[tuple[Section, ...]] = ()
