"""The release notes, the checksums and the package description of `make release`. Building the
packages takes minutes, so it isn't tested here.
"""

import re
from pathlib import Path

import pytest

from clustrio.tools.dev import REPOSITORY_ROOT
from clustrio.tools.dev.release.__main__ import release_notes, write_checksums
from clustrio.tools.dev.release.wheels import make_links_absolute

_CHANGELOG = """# Changelog

## Unreleased

### Added
- Wings.

## [1.1.0] - 2027-01-02

- Legs.
"""


@pytest.mark.parametrize(
    ("version", "text"), [("1.1.0", "- Legs.\n"), ("1.2.0", "### Added\n- Wings.\n")]
)
def test_release_notes_use_changelog_section_of_version_or_unreleased(
    version: str, text: str
) -> None:
    assert release_notes(_CHANGELOG, version) == text


def test_release_checksums_use_sha256sum_format(tmp_path: Path) -> None:
    (tmp_path / "a.whl").write_bytes(b"abc")
    write_checksums(tmp_path)
    digest = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"
    assert (tmp_path / "SHA256SUMS").read_text() == f"{digest}  a.whl\n"


def test_package_description_links_to_pages_and_embeds_raw_images() -> None:
    text = "[a\nb](c.md#d) ![e](f.svg) [g](#h) [i](https://j)"
    assert make_links_absolute(text, "https://x") == (
        "[a\nb](https://x/c.md#d) ![e](https://x/f.svg?raw=true) [g](#h) [i](https://j)"
    )


def test_package_description_keeps_no_relative_link_of_readme() -> None:
    readme = (REPOSITORY_ROOT / "README.md").read_text(encoding="utf-8")
    targets = re.findall(r'(?:\]\(|src="|href=")(\S+)', make_links_absolute(readme, "https://x"))
    assert targets
    assert [each for each in targets if not each.startswith(("https://", "#"))] == []
