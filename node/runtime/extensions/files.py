"""Load the configured extensions at startup."""

from pathlib import PurePath

from ...commands import load_families
from ...config import Config
from ...config.syntax import ConfigFileError
from ...extensions.declaring import ExtensionError, preload, turn_off
from ...extensions.loading import run_module, run_source
from ...extensions.running import THREAD_STATE
from ...platforms import files
from .time_limit import ExtensionGuard


def load_extensions(config: Config, directory: str) -> None:
    """Load all extensions relative to the config `directory`. May raise ConfigFileError."""
    running = THREAD_STATE.running
    running.guard, running.is_guarded = ExtensionGuard(config), False
    for name, words in config.other_lines:
        if name != "extension":
            continue
        # Load the built-in commands first, so that name conflicts are detected.
        load_families()
        try:
            _load(words[0], PurePath(directory))
        except ExtensionError as failure:
            line = f"extension {words[0]}"
            raise ConfigFileError(None, line, f"'{line}': {failure}") from failure


def _load(name: str, directory: PurePath) -> None:
    if name.startswith("-"):
        turn_off(name[1:])
    elif name.startswith("+"):
        preload(name[1:])
    elif name.endswith(".py"):
        path = directory / name
        try:
            with files.open_for_reading(path) as file:
                # The code runs with the node's privileges, so other users must not control it.
                if (exposure := files.maybe_exposure(path, file.fileno())) is not None:
                    raise ExtensionError(exposure)
                source = file.read().decode("utf-8-sig")
        except (OSError, UnicodeDecodeError) as failure:
            raise ExtensionError(f"{path} cannot be read: {failure}") from None
        run_source(path.stem, str(path), source)
    else:
        run_module(name)
