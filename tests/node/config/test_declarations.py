"""Check the invariants of all directive declarations, and the example file that is generated from
them.
"""

import re
from contextlib import suppress
from pathlib import Path

import pytest

from clustrio import node
from clustrio.node.config import Config
from clustrio.node.config.declarations import (
    DIRECTIVES,
    FILE_ONLY_DIRECTIVES,
    OBSOLETE_DIRECTIVES,
    UNSUPPORTED_NEWER_DIRECTIVES,
    VALKEY_DIRECTIVE_ALIASES,
    AllDirectives,
)
from clustrio.node.config.directive import AnyDirective, InvalidConfigValueError, Trait
from clustrio.node.core.inputs import without_comments
from clustrio.tools.dev.docs import reference
from clustrio.tools.dev.gen import conf_example

from ...support.memory_node import MemoryNode

ALL_DIRECTIVES = AllDirectives.directives()


@pytest.mark.parametrize("directive", ALL_DIRECTIVES, ids=lambda directive: directive.name)
def test_directive_declaration_is_consistent_and_default_round_trips(
    directive: AnyDirective,
) -> None:
    assert directive.attribute_name == directive.name.replace("-", "_")
    assert directive.doc.endswith((".", ".)")) == directive.is_supported
    text = directive.value_kind.format_for_config_get(directive.default)
    args = text.split(" ") if directive.value_kind.takes_multiple_args else [text]
    if directive.name != "replicaof":
        assert directive.parse(args, directive.default) == directive.default


def test_directive_names_and_synonyms_are_unique() -> None:
    others = [
        *FILE_ONLY_DIRECTIVES,
        *VALKEY_DIRECTIVE_ALIASES,
        *OBSOLETE_DIRECTIVES,
        *UNSUPPORTED_NEWER_DIRECTIVES,
    ]
    assert len(others) == len(set(others))
    assert not DIRECTIVES.keys() & set(others)
    assert set(VALKEY_DIRECTIVE_ALIASES.values()) <= DIRECTIVES.keys()
    assert all(name == name.lower() for name in DIRECTIVES)


def test_example_config_file_is_up_to_date() -> None:
    assert conf_example.EXAMPLE_PATH.read_text("utf-8") == conf_example.example_text()


def test_example_config_file_loads_and_shows_all_defaults() -> None:
    text = conf_example.example_text()
    config = Config()
    config.load(text)
    assert (config.cluster_enabled, config.port, config.warnings) == (True, 7000, [])
    shown = [
        line[1:] for line in text.split("\n") if line[:1] == "#" and line[1:2] not in ("", " ")
    ]
    defaults = Config()
    defaults.load("\n".join(shown))
    assert defaults.get(["*"]) == Config().get(["*"])
    assert defaults.warnings == []
    names = {line.split(" ")[0] for line in shown}
    assert names == {each.name for each in ALL_DIRECTIVES if not each.has_trait(Trait.HIDDEN)} | {
        "cluster-secret"
    }


def test_the_cluster_secret_is_documented_but_hidden_from_config_get() -> None:
    assert '\n#cluster-secret ""\n' in conf_example.example_text()
    assert "</span>`cluster-secret` |" in reference.directives_page()
    assert "key-load-delay" not in reference.directives_page()
    assert "cluster-secret" not in dict(Config().get(["*"]))


def config_attributes_read_by_server() -> set[str]:
    """Return the attributes of the configuration that the server's code reads."""
    found = set[str]()
    for path in Path(node.__path__[0]).rglob("*.py"):
        code = without_comments(path.read_text("utf-8"))
        is_config_class = path.match("config/store.py") or path.match("config/state.py")
        # `settings.py` copies some directives to `limits`, under the same names.
        owners = "self" if is_config_class else "config|limits"
        found |= set(re.findall(rf"(?:{owners})\.(\w+)", code))
        found |= {name.replace("-", "_") for name in re.findall(r'config_get\("(.+?)"', code)}
    return found


@pytest.mark.slow
def test_directive_is_marked_supported_if_and_only_if_server_reads_it() -> None:
    read = config_attributes_read_by_server()
    assert [
        each.name for each in ALL_DIRECTIVES if each.is_supported != (each.attribute_name in read)
    ] == []


def non_default_value(directive: AnyDirective) -> str | None:
    """Return a valid value that isn't the default, or None if the directive has none."""
    for text in ("yes", "no", "1", "2", "1024", "local1", "1 2 3"):
        with suppress(InvalidConfigValueError):
            if directive.parse(text.split(), directive.default) != directive.default:
                return text
    return None


@pytest.mark.parametrize(
    "directive",
    [each for each in ALL_DIRECTIVES if not each.is_supported],
    ids=lambda each: each.name,
)
def test_changing_an_unsupported_directive_is_reported(directive: AnyDirective) -> None:
    text = non_default_value(directive)
    config = Config()
    if text is None:
        rejecting = ("tls-auth-clients-user", "search-default-dialect", "search-on-timeout")
        assert directive.name in rejecting, "only these reject other values"
        return
    warning = f"Directive '{directive.name}' is accepted, but has no effect"
    config.load(f"{directive.name} {text}")
    assert [each.startswith(warning) for each in config.warnings] == [True]
    if not directive.has_trait(Trait.IMMUTABLE):
        server = MemoryNode()
        assert server.call("CONFIG", "SET", directive.name, text) == "OK"
        assert any(warning in line for line in server.log.lines)
