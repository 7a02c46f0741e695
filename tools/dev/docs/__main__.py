"""`python -m clustrio.tools.dev.docs build` builds the documentation site into build/site.

`check` then follows all its links, and visits its pages in a browser.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping
from itertools import chain
from pathlib import Path
from typing import Final

from .. import REPOSITORY_ROOT
from ..browser import BROWSER_REQUIREMENTS, HAS_BROWSER
from . import classes, commands
from .check import check_in_browser, dead_links, list_pages
from .collect import collect_pages, copy_documented_modules
from .examples import transcripts_by_command
from .reference import directives_page, shell_commands_page
from .scenes import failover_steps_script
from .simulator.build import build_static_site as build_simulator
from .status import add_notices

_SITE_DIRECTORY: Final = REPOSITORY_ROOT / "build" / "site"


def write_pages(directory: Path, examples: Mapping[str, str]) -> None:
    """Write the site's source files. `examples` maps commands to their transcripts."""
    pages = directory / "docs"
    collect_pages(pages)
    (pages / "assets" / "runs.js").write_text(failover_steps_script(), encoding="utf-8")
    # argparse wraps help text to the terminal width, so pin it.
    os.environ["COLUMNS"] = "80"
    reference = {
        "directives": directives_page(),
        "shell": shell_commands_page(),
        **dict(classes.pages()),
    }
    reference |= {f"commands/{name}": text for name, text in commands.pages(examples)}
    for name, text in reference.items():
        path = pages / "reference" / f"{name}.md"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, encoding="utf-8")
    add_notices(pages)
    copy_documented_modules(directory / "source")
    # zensical expects all of its input in one directory.
    shutil.copytree(
        REPOSITORY_ROOT / "docs" / "overrides", directory / "overrides", dirs_exist_ok=True
    )
    shutil.copyfile(REPOSITORY_ROOT / "docs" / "zensical.toml", directory / "zensical.toml")


def build_pages(directory: Path) -> Path:
    """Build the site without the simulator, and return the output directory."""
    write_pages(directory, transcripts_by_command())
    command = [sys.executable, "-m", "zensical", "build", "--clean", "--strict", "--config-file"]
    if subprocess.run([*command, directory / "zensical.toml"], check=False).returncode:
        raise SystemExit("the site cannot be built")
    site = directory / "site"
    # The links on the 404 page would depend on the site's URL.
    (site / "404.html").unlink()
    for path in site.rglob("*.html"):
        # Turn empty header cells into data cells, so that screen readers don't announce them.
        text = path.read_text(encoding="utf-8")
        path.write_text(re.sub(r"<th([^>]*)></th>", r"<td\1></td>", text), encoding="utf-8")
    return site


def _build() -> int:
    build_pages(_SITE_DIRECTORY.parent)
    if shutil.which("npm"):
        build_simulator(_SITE_DIRECTORY / "simulator")
    else:
        print("npm is missing, so the site has no simulator")
    print(
        f"{len(list_pages(_SITE_DIRECTORY))} pages; to read them: python3 -m http.server -d "
        "build/site"
    )
    return 0


def _with_progress(pages: list[str]) -> Iterator[str]:
    for number, page in enumerate(pages, 1):
        print(f"{number} of {len(pages)}: {page}", file=sys.stderr)
        yield page


def _check_site(pages: list[str]) -> int:
    if not _SITE_DIRECTORY.exists():
        raise SystemExit("there is no site: run `make docs` first")
    if not HAS_BROWSER or shutil.which("npm") is None:
        raise SystemExit(f"this needs npm, {BROWSER_REQUIREMENTS}")
    pages = pages or list_pages(_SITE_DIRECTORY)
    count = 0
    for problem in chain(
        dead_links(_SITE_DIRECTORY), check_in_browser(_SITE_DIRECTORY, _with_progress(pages))
    ):
        print(problem, flush=True)
        count += 1
    print(f"{count} problems in {len(pages)} pages")
    return 1 if count else 0


def main() -> int:
    """Build or check the site, and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m clustrio.tools.dev.docs", description=__doc__)
    subparsers = parser.add_subparsers(dest="verb", required=True)
    subparsers.add_parser("build")
    check = subparsers.add_parser("check")
    check.add_argument("pages", nargs="*", help="such as learn/slots.html; otherwise all")
    options = parser.parse_args()
    return _build() if options.verb == "build" else _check_site(options.pages)


if __name__ == "__main__":
    sys.exit(main())
