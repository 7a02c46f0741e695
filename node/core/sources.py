"""The files from which the compiled core is built, and their digest.

`setup.py` compiles the digest into the core, so that a core that is older than its sources is
recognized.
"""

from hashlib import sha256
from pathlib import Path
from typing import Final

FOLDER: Final = Path(__file__).parent
MAIN: Final = FOLDER / "compiled.pyx"
#: What `translation.py` writes.
TRANSLATED: Final = FOLDER / "commands.pxi"
#: Modules whose classes are translated.
SHARED: Final = tuple(
    FOLDER / name
    for name in ("loop/frames.py", "loop/messages.py", "store/adaptive.py", "store/reuse.py")
)


def command_files() -> list[Path]:
    """The modules that can contain commands with `@in_core`."""
    return sorted(FOLDER.with_name("commands").glob("*.py"))


def source_digest() -> str:
    """A digest of all sources."""
    included = sorted(set(FOLDER.rglob("*.pxi")) - {TRANSLATED})
    paths = (MAIN, FOLDER / "translation.py", *SHARED, *included, *command_files())
    return sha256(b"".join(path.read_bytes() for path in paths)).hexdigest()
