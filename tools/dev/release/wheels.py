"""Cross-compiles the core for all platforms.

Zig's C compiler includes the headers and symbols of every platform. The core only depends on the C
library and Python's stable ABI, so one wheel per platform supports all Python versions.
"""

import os
import re
import shlex
import shutil
import sys
import sysconfig
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

from .. import REPOSITORY_ROOT
from . import windows
from .building import ZIG_COMMAND, bdist_wheel, run_command
from .man_page import write_man_page

#: Maps wheel platform tags to Zig targets, using the oldest versions that Python 3.14 supports.
PLATFORMS: Final[Mapping[str, str]] = {
    "manylinux_2_17_x86_64": "x86_64-linux-gnu.2.17",
    "manylinux_2_17_aarch64": "aarch64-linux-gnu.2.17",
    "musllinux_1_2_x86_64": "x86_64-linux-musl",
    "musllinux_1_2_aarch64": "aarch64-linux-musl",
    "macosx_11_0_x86_64": "x86_64-macos.11.0",
    "macosx_11_0_arm64": "aarch64-macos.11.0",
}
#: The tag of the wheel without a compiled core, which pip selects on all other platforms.
_PURE_PYTHON_PLATFORM: Final = "any"
_RELATIVE_LINK_PATTERN: Final = re.compile(r"(!?)\[([^]]*)\]\((?!https?:|#)([^)\s]+)\)")


def make_links_absolute(readme: str, source_url: str) -> str:
    """Point the README's links and images at GitHub, because PyPI can't resolve relative paths."""

    def absolute(found: re.Match[str]) -> str:
        image_mark, text, path = found.groups()
        return f"{image_mark}[{text}]({source_url}/{path}{'?raw=true' if image_mark else ''})"

    return _RELATIVE_LINK_PATTERN.sub(absolute, readme)


def build_sdist(directory: Path, work: Path) -> Path:
    """Build the source distribution from the last commit, and include the man page."""
    tree = work / "tree"
    packed = work / "tree.tar"
    run_command(["git", "archive", "--output", packed, "HEAD"], REPOSITORY_ROOT)
    shutil.unpack_archive(packed, tree)
    write_man_page(tree)
    if source_url := os.environ.get("SOURCE_URL"):
        readme = (tree / "README.md").read_text(encoding="utf-8")
        (tree / "README.md").write_text(make_links_absolute(readme, source_url), encoding="utf-8")
    build = "import sys; from setuptools import build_meta; build_meta.build_sdist(sys.argv[1])"
    run_command([sys.executable, "-c", build, directory], tree)
    (path,) = directory.glob("*.tar.gz")
    return path


def build_wheels(source: Path, directory: Path, work: Path) -> None:
    """Build a wheel for each platform, and a pure-Python one, from the source distribution."""
    shutil.unpack_archive(source, work)
    (tree,) = work.glob("clustrio-*")
    headers = _copy_python_headers(work / "headers")
    first, *others = PLATFORMS
    _build_wheel(tree, directory, headers, first)
    # Translating the core to C takes as long as compiling it, so the other builds reuse the C file.
    builds = [*others, windows.PLATFORM, _PURE_PYTHON_PLATFORM]
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        list(pool.map(partial(_build_in_copied_tree, tree, directory, headers), builds))


def _build_in_copied_tree(tree: Path, directory: Path, headers: Path, platform: str) -> None:
    own = tree.with_name(platform)
    shutil.copytree(tree, own, ignore=shutil.ignore_patterns("build", "*.egg-info"))
    if platform == windows.PLATFORM:
        windows.build_wheel_from_tree(own, directory, level=2)
    elif platform == _PURE_PYTHON_PLATFORM:
        bdist_wheel(own, directory, platform, CLUSTRIO_PURE="1")
    else:
        _build_wheel(own, directory, headers, platform)


def _build_wheel(tree: Path, directory: Path, headers: Path, platform: str) -> None:
    compilers = _compiler_environment(PLATFORMS[platform])
    bdist_wheel(tree, directory, platform, CFLAGS=f"-I{headers}", CLUSTRIO_PURE="0", **compilers)


def _compiler_environment(target: str) -> dict[str, str]:
    """Return the environment variables that make setuptools compile for a Zig target."""
    compiler = shlex.join([*ZIG_COMMAND, "cc", "-target", target])
    # Python's symbols are resolved when the core is loaded. Only macOS needs a flag to allow that.
    dynamic_lookup_flag = " -Wl,-undefined,dynamic_lookup" if "macos" in target else ""
    return {"CC": compiler, "LDSHARED": f"{compiler} -shared -O2 -s{dynamic_lookup_flag}"}


def _copy_python_headers(directory: Path) -> Path:
    """Copy Python's headers, with a pyconfig.h that works for all 64-bit Unix systems.

    Debian's pyconfig.h is a wrapper that fails for other architectures.
    """
    shutil.copytree(sysconfig.get_path("include"), directory)
    wrapper = Path(sysconfig.get_config_h_filename())
    own = wrapper.parents[1] / str(sysconfig.get_config_var("MULTIARCH")) / wrapper.parent.name
    shutil.copyfile(
        next(filter(Path.exists, (own / wrapper.name, wrapper))), directory / wrapper.name
    )
    return directory
