"""Load the configured extensions at startup."""

from pathlib import PurePath

from ...commands import load_families
from ...config import Config
from ...config.syntax import ConfigFileError
from ...extensions.declaring import ExtensionError, disable_module, preload_module
from ...extensions.loading import import_extension_module, load_extension_source
from ...extensions.running import THREAD_STATE
from ...platforms import files
from .time_limit import ExtensionWatchdog


def load_extensions(config: Config, directory: str) -> None:
    """Load all extensions relative to the config `directory`. May raise ConfigFileError."""
    running = THREAD_STATE.running_command
    running.watchdog = ExtensionWatchdog(config)
    running.is_run_time_monitored = False
    for name, args in config.file_only_lines:
        if name != "extension":
            continue
        # Load the built-in commands first, so that name conflicts are detected.
        load_families()
        try:
            _load(args[0], PurePath(directory))
        except ExtensionError as failure:
            line = f"extension {args[0]}"
            raise ConfigFileError(None, line, f"'{line}': {failure}") from failure


def _load(name: str, directory: PurePath) -> None:
    if name.startswith("-"):
        disable_module(name[1:])
    elif name.startswith("+"):
        preload_module(name[1:])
    elif name.endswith(".py"):
        path = directory / name
        try:
            with files.open_for_reading(path) as file:
                # The code runs with the node's privileges, so other users must not control it.
                if (exposure := files.describe_unsafe_permissions(path, file.fileno())) is not None:
                    raise ExtensionError(exposure)
                source = file.read().decode("utf-8-sig")
        except (OSError, UnicodeDecodeError) as failure:
            raise ExtensionError(f"{path} cannot be read: {failure}") from None
        load_extension_source(path.stem, str(path), source)
    else:
        import_extension_module(name)
