"""`python check_wheels.py` checks that each locked package has a wheel for each listed Python.

It checks Linux on x86-64. `make lock` runs this script in uv's environment, where Clustrio isn't
installed.
"""

import re
import subprocess
import sys
import tomllib
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from packaging.markers import Marker
from packaging.tags import compatible_tags, cpython_tags
from packaging.utils import parse_wheel_filename

_DIRECTORY: Final = Path(__file__).resolve().parent
#: The versions in the classifiers of pyproject.toml, oldest first.
PYTHON_VERSIONS: Final[list[str]] = re.findall(
    r"Python :: (3\.\d+)", (_DIRECTORY.parents[2] / "pyproject.toml").read_text(encoding="utf-8")
)
_PLATFORMS: Final = [
    *(f"manylinux{legacy}_x86_64" for legacy in (1, 2010, 2014)),
    *(f"manylinux_2_{glibc}_x86_64" for glibc in range(5, 35)),
]
_LINUX_MARKER_VALUES: Final = {"sys_platform": "linux", "platform_machine": "x86_64"}


def packages_without_wheel(packages: Iterable[Mapping[str, Any]], version: str) -> Iterator[str]:
    """Yield the names of the packages in a pylock.toml that a Python version would build."""
    numbers = (3, int(version.removeprefix("3.")))
    abi = f"cp{version.replace('.', '')}"
    tags = {*cpython_tags(numbers, [abi], _PLATFORMS), *compatible_tags(numbers, abi, _PLATFORMS)}
    values = {"python_version": version, "python_full_version": f"{version}.0"}
    for package in packages:
        if "marker" not in package or Marker(package["marker"]).evaluate(
            values | _LINUX_MARKER_VALUES
        ):
            files = [wheel["url"].rpartition("/")[2] for wheel in package.get("wheels", ())]
            if not any(tags & parse_wheel_filename(file)[3] for file in files):
                yield package["name"]


def main() -> int:
    """Print the missing wheels, and return 1 if there are any."""
    command = [sys.executable, "-m", "uv", "pip", "compile", "--quiet", "--universal", "--no-deps"]
    command += ["--format=pylock.toml", f"--python-version={PYTHON_VERSIONS[0]}"]
    listing = subprocess.check_output([*command, *_DIRECTORY.glob("*.txt")], text=True)
    packages = tomllib.loads(listing)["packages"]
    errors = [
        f"{name} has no wheel for Python {version}"
        for version in PYTHON_VERSIONS
        for name in packages_without_wheel(packages, version)
    ]
    if errors:
        print(*errors, "lock another version, or add a marker", sep="\n")
    return 1 if errors else 0


if __name__ == "__main__":
    sys.exit(main())
