"""Keep lazy imports working when the process has run out of file descriptors.

The first EVAL imports Lua, for example, and libraries have lazy imports of their own. An import
hook covers all of them: it finds no modules, but closes some spare files if none can be opened.
"""

import sys
from contextlib import suppress
from typing import IO, Final

from ...platforms import files

#: An import only opens one file at a time, but the module's code may open others.
_SPARE_FILE_COUNT: Final = 3


class ImportReserve:
    """File descriptors that are reserved for imports."""

    def __init__(self) -> None:
        self._spare_files: list[IO[bytes]] = []
        self._wanted_count = 0

    def install(self) -> None:
        """Reserve the descriptors. This affects the whole process, so embedded servers don't."""
        self._wanted_count = _SPARE_FILE_COUNT
        self.refill()
        sys.meta_path.insert(0, self)

    def refill(self) -> None:
        """Take the descriptors back after an import, before new connections use them up."""
        while len(self._spare_files) < self._wanted_count:
            try:
                self._spare_files.append(files.open_for_reading(files.NULL_DEVICE_PATH))
            except OSError:
                return

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        """Make room for an import, which may be running in any thread."""
        try:
            files.open_for_reading(files.NULL_DEVICE_PATH).close()
        except OSError:
            with suppress(IndexError):
                while True:
                    self._spare_files.pop().close()


IMPORT_RESERVE: Final = ImportReserve()
