"""Generates `cluster.conf.example` from the declared directives."""

import sys
import textwrap
from collections.abc import Iterator
from itertools import groupby
from typing import Final

from clustrio.node.config.declarations import AllDirectives
from clustrio.node.config.directive import AnyDirective, Trait
from clustrio.tools.common.maturity import label_of

from .. import REPOSITORY_ROOT
from . import write_or_check

EXAMPLE_PATH: Final = REPOSITORY_ROOT / "cluster.conf.example"

_LINE_WIDTH: Final = 98
_HEADER_TEXT: Final = """\
Example configuration for a Clustrio node.

Usage: clustrio-server /path/to/cluster.conf [--directive value ...]

Each node needs its own port and its own directory. To start a cluster of six nodes on one
machine:

  for port in 7000 7001 7002 7003 7004 7005; do
    mkdir -p $port && cp -n cluster.conf.example $port/cluster.conf
    clustrio-server $port/cluster.conf --port $port --dir "$PWD/$port" &
  done

Once they are ready to accept connections, run:

  clustrio cluster create 127.0.0.1:{7000..7005} --replicas 1

Nodes on several machines also need the two lines below, with the same values everywhere. They
must reach each other's client ports and cluster bus ports (the client port + 10000). Give
"cluster create" the machines' addresses, and the password with --askpass.

  requirepass <a password>
  cluster-secret <the output of: openssl rand -hex 32>

The syntax is that of redis.conf: each line contains a directive and its arguments. Arguments with
spaces need quotes. Later lines override earlier ones, and the command line overrides the file.
Every directive is shown with its default value; "" is an empty value. The few lines that are not
commented out configure a cluster node.

Sizes: 1k is 1000 bytes, 1kb is 1024 bytes; m, mb, g and gb work the same way.

CONFIG SET cannot change "immutable" directives, and can change "protected" ones only if
enable-protected-configs allows it. An "alias" is an older name that still works. The directives
at the end are accepted for compatibility with redis.conf, but have no effect."""
_UNCOMMENTED_DIRECTIVES: Final = (
    "port 7000",
    "cluster-enabled yes",
    "cluster-node-timeout 5000",
    "appendonly yes",
)
_FILE_ONLY_DIRECTIVES_TEXT: Final = """\
These lines are valid in this file, but not in CONFIG SET:

include /path/to/other.conf
rename-command COMMAND new-name-or-""
user name rules...
extension file.py      # load a Python extension; the path is relative to this file
extension +search      # import a built-in module at startup instead of on first use
extension -json        # disable a built-in module"""


def example_text() -> str:
    directives = [each for each in AllDirectives.directives() if each.is_documented]
    blocks = [_format_as_comment(_HEADER_TEXT), "\n".join(_UNCOMMENTED_DIRECTIVES)]
    supported = [each for each in directives if each.is_supported]
    for section, members in groupby(supported, key=lambda each: each.section):
        blocks.append(_format_section_title(section))
        blocks += [_format_directive(each) for each in members]
    blocks += [_format_section_title("Other lines"), _format_as_comment(_FILE_ONLY_DIRECTIVES_TEXT)]
    blocks.append(_format_section_title("Accepted but ignored"))
    blocks.append(
        "\n".join(
            line
            for each in directives
            if not each.is_supported
            for line in _default_value_lines(each)
        ),
    )
    return "\n\n".join(blocks) + "\n"


def _format_section_title(text: str) -> str:
    return f"# {f' {text} '.center(_LINE_WIDTH - 2, '-')}"


def _format_as_comment(text: str) -> str:
    return "\n".join(f"# {line}".rstrip() for line in text.split("\n"))


def _format_directive(directive: AnyDirective) -> str:
    metadata = [label_of(f"directive {directive.name}"), directive.value_kind.allowed_values_hint]
    if directive.has_trait(Trait.IMMUTABLE):
        metadata.append("immutable")
    if directive.has_trait(Trait.PROTECTED):
        metadata.append("protected")
    if directive.alias is not None:
        metadata.append(f"alias: {directive.alias}")
    remark = "; ".join(item for item in metadata if item)
    description = f"{directive.doc} ({remark})" if remark else directive.doc
    comment = textwrap.fill(
        description,
        _LINE_WIDTH,
        initial_indent="# ",
        subsequent_indent="# ",
        break_on_hyphens=False,
    )
    return "\n".join([comment, *_default_value_lines(directive)])


def _default_value_lines(directive: AnyDirective) -> Iterator[str]:
    """Yield the commented-out lines that show the default value."""
    kind = directive.value_kind
    found = [
        line.arguments for line in kind.lines_for_rewrite(directive.default, directive.default)
    ]
    for arguments in found or [
        kind.format_for_config_get(directive.default) or kind.unset_value_text
    ]:
        yield f"#{directive.name} {arguments}"


if __name__ == "__main__":
    sys.exit(write_or_check(EXAMPLE_PATH, example_text(), sys.argv[1:], __spec__.name))
