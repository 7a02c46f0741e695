"""Collects the pages of the site: `docs/pages`, and the other Markdown files in the navigation.

Links are written so that they work in the repository. Those to files that aren't on the site lead
to the source code instead.
"""

import os
import re
import shutil
from pathlib import Path
from typing import Final

from .. import REPOSITORY_ROOT
from ..check.sources import project_files
from .scenes import embed_scenes

_DOCS_DIRECTORY: Final = REPOSITORY_ROOT / "docs"
_PAGES_DIRECTORY: Final = _DOCS_DIRECTORY / "pages"
#: Pages can link to the reference as if it were here.
_REFERENCE_DIRECTORY: Final = _PAGES_DIRECTORY / "reference"
#: The base URL for links to source files. If it is empty, pages show the paths instead.
_SOURCE_URL: Final = os.environ.get("SOURCE_URL", "")
#: Image formats that are copied to the site.
_IMAGE_SUFFIXES: Final = frozenset({".svg", ".png"})
_CODE_FENCE_PATTERN: Final = re.compile(r"^(```.*?^```$)", re.DOTALL | re.MULTILINE)
_RELATIVE_LINK_PATTERN: Final = re.compile(
    r"\[([^]]*)\]\((?!https?:|#|mailto:)([^)#\s]+)(#[^)\s]*)?\)"
)
#: Matches the directory prefix of a title such as "# tools/cache: ...", which repeats the URL.
_TITLE_PREFIX_PATTERN: Final = re.compile(r"\A# (?:clustrio )?[\w/, ]+: (\w)")
#: Matches tables of files, which are collapsed because they are only relevant to contributors.
_FILE_TABLE_PATTERN: Final = re.compile(
    r"^\| (?:files?|module)\b.*\n(?:\|.*\n?)+", re.MULTILINE | re.IGNORECASE
)
_NAVIGATION_PAGE_PATHS: Final = re.findall(
    r'= "([^"]+\.md)"', (_DOCS_DIRECTORY / "zensical.toml").read_text("utf-8")
)

_DOCUMENTED_MODULE_GLOBS: Final = (
    "__init__.py",
    "tools/__init__.py",
    "tools/cache/**/*.py",
    "tools/local/**/*.py",
    "tools/discovery/*.py",
    "extension/*.py",
    "node/*.py",
    *(f"node/{name}/**/*.py" for name in ("core", "data", "extensions", "resp", "values")),
)
_DOCSTRING_PATTERN: Final = re.compile(r'""".*?"""', re.DOTALL)
#: Matches "name: description" lines in a docstring.
_PARAMETER_LINE_PATTERN: Final = re.compile(r"^( +)(?=\w+(?:, \w+)*: )", re.MULTILINE)


def site_path_of(path: Path) -> Path:
    """Return the path on the site of a file in the repository."""
    if path == REPOSITORY_ROOT / "README.md":
        # The README would otherwise replace the home page.
        return Path("about.md")
    return path.relative_to(
        _PAGES_DIRECTORY if path.is_relative_to(_PAGES_DIRECTORY) else REPOSITORY_ROOT
    )


def _is_page(path: Path) -> bool:
    """Return whether a file of the repository becomes a page."""
    is_listed = (
        path.is_relative_to(_PAGES_DIRECTORY)
        or site_path_of(path).as_posix() in _NAVIGATION_PAGE_PATHS
    )
    return path.suffix == ".md" and is_listed


def convert_to_page(text: str, path: Path) -> str:
    """Convert a Markdown file to a page, adapting its title, links, file tables and scenes."""
    text = _TITLE_PREFIX_PATTERN.sub(lambda found: f"# {found[1].upper()}", text)
    parts = _CODE_FENCE_PATTERN.split(text)
    # Every second part is a code block.
    parts[::2] = [_convert_prose(part, path) for part in parts[::2]]
    return "".join(parts)


def _convert_prose(text: str, path: Path) -> str:
    def link(found: re.Match[str]) -> str:
        target = Path(os.path.normpath(path.parent / found[2]))
        if not target.exists() and not target.is_relative_to(_REFERENCE_DIRECTORY):
            raise SystemExit(f"{path}: there is no {found[2]}")
        if _is_page(target) or target.suffix in _IMAGE_SUFFIXES:
            address = os.path.relpath(site_path_of(target), site_path_of(path).parent)
            return f"[{found[1]}]({address}{found[3] or ''})"
        source = target.relative_to(REPOSITORY_ROOT).as_posix()
        if _SOURCE_URL:
            return f"[{found[1]}]({_SOURCE_URL}/{source})"
        if source.endswith(found[1].strip("`/")):
            return f"`{source}`"
        return f"{found[1]} <small>(`{source}`)</small>"

    def fold(found: re.Match[str]) -> str:
        head = '<details class="files" markdown="1">\n<summary>Files</summary>'
        return f"{head}\n\n{found[0]}\n</details>\n"

    return embed_scenes(
        _FILE_TABLE_PATTERN.sub(fold, _RELATIVE_LINK_PATTERN.sub(link, text)),
        len(site_path_of(path).parts) - 1,
    )


def collect_pages(directory: Path) -> None:
    """Write all pages and pictures."""
    shutil.rmtree(directory, ignore_errors=True)
    for source in project_files(REPOSITORY_ROOT):
        target = directory / site_path_of(source)
        if source.suffix in _IMAGE_SUFFIXES:
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(source, target)
        elif _is_page(source):
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_text(convert_to_page(source.read_text("utf-8"), source), "utf-8")
    shutil.copyfile(REPOSITORY_ROOT / "tools/up/page/static/logo.svg", directory / "logo.svg")
    shutil.copytree(_DOCS_DIRECTORY / "assets", directory / "assets", dirs_exist_ok=True)


def copy_documented_modules(directory: Path) -> None:
    """Copy the modules that the site documents. Parsing all modules would take minutes."""
    shutil.rmtree(directory, ignore_errors=True)
    for source in (
        path for pattern in _DOCUMENTED_MODULE_GLOBS for path in REPOSITORY_ROOT.glob(pattern)
    ):
        target = directory / "clustrio" / source.relative_to(REPOSITORY_ROOT)
        target.parent.mkdir(parents=True, exist_ok=True)
        text = _DOCSTRING_PATTERN.sub(
            lambda found: format_parameters_as_list(found[0]), source.read_text(encoding="utf-8")
        )
        target.write_text(text, encoding="utf-8")


def format_parameters_as_list(docstring: str) -> str:
    """Format parameter lines as a list, since Markdown would merge them into one paragraph."""
    return _PARAMETER_LINE_PATTERN.sub(r"\1* ", docstring)
