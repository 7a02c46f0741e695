"""Build a static version of the page that runs the simulator in the browser.

The page loads no external resources, so the output directory contains everything it needs: the
page's own files, the Python modules that the simulator imports, and Pyodide to run them.
"""

import io
import json
import os
import shutil
import subprocess
import sys
import tempfile
import zipfile
from collections.abc import Iterator
from importlib import resources
from pathlib import Path
from typing import Any, Final

from clustrio.node.platforms import shell
from clustrio.tools.local.errors import LocalServerError

from .session import Replay

#: Pinned to the tested version. Newer releases ship a different version of Python.
PYODIDE_PACKAGE: Final = "pyodide@314.0.8"
PYODIDE_FILES: Final = (
    "pyodide.mjs",
    "pyodide.asm.mjs",
    "pyodide.asm.wasm",
    "python_stdlib.zip",
    "pyodide-lock.json",
)
#: A script that prints each file the simulator imports, keyed by its path in the archive.
_LIST_MODULES_SCRIPT: Final = """
import json, sys
# Without its C extension, crcmod imports its pure-Python implementation.
sys.modules["crcmod._crcfunext"] = None
before = set(sys.modules)
import clustrio.tools.dev.docs.simulator.lessons, clustrio.tools.dev.docs.simulator.session
found = [(name, sys.modules[name]) for name in sorted(set(sys.modules) - before)]
places = {}
for name, module in found:
    file = getattr(module, "__file__", None)
    if file and name.partition(".")[0] not in sys.stdlib_module_names and file.endswith(".py"):
        parts = name.replace(".", "/")
        places[parts + ("/__init__.py" if file.endswith("__init__.py") else ".py")] = file
print(json.dumps(places))
"""
#: Pure-Python stubs for compiled dependencies, which can't run in a browser.
_STUB_MODULES: Final = {
    "hiredis": '''"""A request as clients send it."""


def pack_command(words):
    parts = [word if isinstance(word, bytes) else str(word).encode() for word in words]
    body = b"".join(b"$%d\\r\\n%b\\r\\n" % (len(part), part) for part in parts)
    return b"*%d\\r\\n%b" % (len(parts), body)
''',
    "xxhash": '''"""The simulator compares no digests."""


def xxh3_64_hexdigest(data):
    raise NotImplementedError("there are no digests in a browser")
''',
}
#: The actions of the prerecorded runs, which play while the simulator is loading. A URL selects a
#: scene with a fragment such as `#scene=move`. The default is the failover.
_ACTIONS_BY_SCENE: Final = {
    "failover": [[3_000, "kill", 1, {"demo": 1}]],
    "partition": [[3_000, "isolate", 2, {"demo": 1}]],
    "move": [[3_000, "move", 1, {"to": 2, "count": 2_000}]],
    "calm": [],
}
_RECORDING_DURATION_MS: Final = 12_000
_CONTENT_SECURITY_POLICY: Final = (
    "default-src 'none'; script-src 'self' 'wasm-unsafe-eval'; worker-src 'self'; "
    "style-src 'self'; connect-src 'self'; img-src 'self'; base-uri 'none'; form-action 'none'"
)


def build_static_site(directory: Path, pyodide: Path | None = None) -> int:
    """Write the static site to `directory` and return its total size in bytes.

    `pyodide` is the path of the unpacked npm package. If it is None, the package is fetched.
    """
    directory.mkdir(parents=True, exist_ok=True)
    for name, data in _page_files():
        (directory / name).write_bytes(data)
    (directory / "clustrio.zip").write_bytes(_build_simulator_zip())
    target = directory / "pyodide"
    target.mkdir(exist_ok=True)
    if pyodide is not None:
        _copy_pyodide(pyodide, target)
    elif shutil.which("npm") is None:
        raise LocalServerError("npm is required to fetch Pyodide: install npm")
    else:
        with tempfile.TemporaryDirectory() as fetched:
            _copy_pyodide(fetch_npm_package(PYODIDE_PACKAGE, Path(fetched)), target)
    loaded = [target / name for name in PYODIDE_FILES if not name.endswith(".mjs")]
    loaded.append(directory / "clustrio.zip")
    (directory / "opening.json").write_text(
        _recorded_scenes_json(sum(path.stat().st_size for path in loaded)), encoding="utf-8"
    )
    return sum(path.stat().st_size for path in directory.rglob("*") if path.is_file())


def _page_files() -> Iterator[tuple[str, bytes]]:
    """Yield the name and content of each file, using the simulator as the event source."""
    # The simulator's files come last, so that its source.js replaces the live page's.
    for package in ("clustrio.tools.up.page", __package__):
        for entry in resources.files(package).joinpath("static").iterdir():
            if entry.name == "index.html":
                policy = (
                    '<meta http-equiv="Content-Security-Policy" '
                    f'content="{_CONTENT_SECURITY_POLICY}">'
                )
                text = entry.read_text(encoding="utf-8")
                yield entry.name, text.replace("<title>", f"{policy}\n<title>", 1).encode()
            elif entry.name not in ("live.js", "token.js"):
                yield entry.name, entry.read_bytes()


def _recorded_scenes_json(loaded_bytes: int) -> str:
    """Return the recorded scenes that play while the simulator loads, as JSON."""
    scenes = {name: record_scene(actions) for name, actions in _ACTIONS_BY_SCENE.items()}
    return json.dumps({"bytes": loaded_bytes, "scenes": scenes})


def record_scene(actions: object) -> dict[str, Any]:
    """Run `actions` on the default cluster and return its options (`options`) and `events`."""
    options = {"seed": 7, "size": 6, "replicas": 1, "actions": actions}
    return {
        "options": options,
        "events": json.loads(Replay(json.dumps(options)).run(_RECORDING_DURATION_MS)),
    }


def _build_simulator_zip() -> bytes:
    """Return a zip archive of the simulator and its locally installed dependencies."""
    listed = subprocess.run(
        [sys.executable, "-c", _LIST_MODULES_SCRIPT],
        # Browsers cannot run the compiled core.
        env={**os.environ, "CLUSTRIO_PURE": "1"},
        capture_output=True,
        encoding="utf-8",
        check=True,
    )
    found = {
        archive_path: file
        for archive_path, file in json.loads(listed.stdout).items()
        if archive_path.partition("/")[0] not in _STUB_MODULES
    }
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w", zipfile.ZIP_DEFLATED) as archive:
        texts = {
            archive_path: Path(file).read_text("utf-8") for archive_path, file in found.items()
        }
        texts |= {f"{name}.py": text for name, text in _STUB_MODULES.items()}
        for archive_path, text in texts.items():
            # A bare ZipInfo has a fixed timestamp, which makes the archive reproducible.
            archive.writestr(zipfile.ZipInfo(archive_path), text, zipfile.ZIP_DEFLATED)
    return packed.getvalue()


def fetch_npm_package(name: str, directory: Path) -> Path:
    """Fetch an npm package, unpack it under `directory` and return its path."""
    packed = subprocess.run(
        shell.resolve_command_for_popen(["npm", "pack", "--silent", name]),
        cwd=directory,
        capture_output=True,
        encoding="utf-8",
        check=False,
    )
    if packed.returncode:
        raise LocalServerError(f"npm could not fetch {name}: {packed.stderr.strip()}")
    shutil.unpack_archive(directory / packed.stdout.split()[-1], directory)
    return directory / "package"


def _copy_pyodide(source: Path, target: Path) -> None:
    for name in PYODIDE_FILES:
        if not (source / name).is_file():
            raise LocalServerError(
                f"{source} has no {name}: it is not the package {PYODIDE_PACKAGE}"
            )
        shutil.copyfile(source / name, target / name)
