"""The rules of an ACL selector: which requests they allow, and which rules are rejected."""

import pytest

from clustrio.node.commands import load_families
from clustrio.node.dispatch.acl.access import key_accesses
from clustrio.node.dispatch.acl.catalog import catalog
from clustrio.node.dispatch.acl.denials import Denial, DenialReason
from clustrio.node.dispatch.acl.selectors import RuleError, Selector
from clustrio.node.dispatch.registry import Command, build_commands

load_families()
COMMANDS = build_commands()


def parse_selector(rules: str) -> Selector:
    made = Selector(has_all_channels=False)
    for rule in rules.split():
        made.apply(rule.encode())
    return made


def parse_command(line: str) -> tuple[Command, list[bytes]]:
    args = line.encode().split()
    found = COMMANDS[args[0].upper()]
    if found.subcommands and len(args) > 1:
        found = found.subcommands[args[1].upper()]
    return found, args


@pytest.mark.parametrize(
    ("rules", "line", "denial"),
    [
        ("+get ~a", "get a", None),
        ("+get ~a", "get b", Denial(DenialReason.KEY, 1)),
        ("+set ~a", "get a", Denial(DenialReason.COMMAND)),
        ("+mset ~a ~c", "mset a 1 b 2", Denial(DenialReason.KEY, 3)),
        ("+get %W~a", "get a", Denial(DenialReason.KEY, 1)),
        ("+set %W~a", "set a 1", None),
        ("+set %W~a", "set a 1 get", Denial(DenialReason.KEY, 1)),
        ("+set %W~a", "set a 1 ifeq 2", Denial(DenialReason.KEY, 1)),
        ("+set %R~a", "set a 1", Denial(DenialReason.KEY, 1)),
        ("+bitfield %R~a", "bitfield a get u8 0", None),
        ("+bitfield %R~a", "bitfield a get u8 0 set u8 0 1", Denial(DenialReason.KEY, 1)),
        ("+bitfield %R~a", "bitfield a nonsense", Denial(DenialReason.KEY, 1)),
        ("+copy %R~a %W~b", "copy a b", None),
        ("+copy %R~a %W~b", "copy b a", Denial(DenialReason.KEY, 1)),
        ("+exists %W~a", "exists a", None),
        ("+sort %R~a %W~b", "sort a limit 0 1 store b", None),
        ("+sort %R~a", "sort a store b", Denial(DenialReason.KEY, 3)),
        ("+georadius ~a", "georadius a 1 1 1 m store a store b", Denial(DenialReason.KEY, 9)),
        ("+georadius ~a", "georadius a 1 1 1 m store b storedist a", None),
        ("+georadius ~a", "georadius a 1 1 1 m storedist a store b", Denial(DenialReason.KEY, 9)),
        (
            "+georadiusbymember ~a",
            "georadiusbymember a b 1 m store a storedist b",
            Denial(DenialReason.KEY, 8),
        ),
        ("+pfmerge ~a", "pfmerge b", Denial(DenialReason.KEY, 1)),
        ("+pfdebug %R~a", "pfdebug todense a", Denial(DenialReason.KEY, 2)),
        ("+zunion ~a", "zunion 2 a b", Denial(DenialReason.KEY, 3)),
        ("+zunion ~a", "zunion x a b", None),
        ("+config|get", "config get port", None),
        ("+config|get", "config set port 1", Denial(DenialReason.COMMAND)),
        ("+select|0", "select 0", None),
        ("+select|0", "select 1", Denial(DenialReason.COMMAND)),
        ("+@all ~* db=1", "get a", Denial(DenialReason.DATABASE)),
        ("+@all ~* db=1", "copy a b db 2", Denial(DenialReason.DATABASE, 4)),
        ("+@all ~* db=0", "copy a b db 0", None),
        ("+@all ~* db=0", "flushall", Denial(DenialReason.DATABASE)),
        ("+@all ~* db=1", "config get port", None),
        ("", "auth x", None),
        ("", "ping", Denial(DenialReason.COMMAND)),
    ],
)
def test_acl_selector_allows_or_denies_request_according_to_rules(
    rules: str, line: str, denial: Denial | None
) -> None:
    made = parse_selector(rules)
    assert made.maybe_denial(*parse_command(line), selected_db=0) == denial
    found, _ = parse_command(line)
    quick = found.full_name in made.commands_allowed_with_any_args()
    assert not quick or denial is None


def test_acl_catalog_includes_subcommands_of_container_commands() -> None:
    acl_catalog = catalog()
    assert "config|set" in acl_catalog.self_and_subcommands_by_name["config"]
    assert "config|set" in acl_catalog.categories["slow"]
    assert "config" not in acl_catalog.acl_cat_listing["admin"]
    assert acl_catalog.full_name_or_none("CONFIG|Set") == "config|set"


def test_key_accesses_is_empty_when_numkeys_exceeds_arguments() -> None:
    assert key_accesses(*parse_command("zunion 99 a")) == []


@pytest.mark.parametrize("start", ["~a", "%R~a", "&a", "+select|0"])
@pytest.mark.parametrize("blank", " \t\r\n\v\f")
def test_acl_rules_with_whitespace_are_rejected(start: str, blank: str) -> None:
    """CONFIG REWRITE and ACL SAVE would write the rest as another rule or directive."""
    with pytest.raises(RuleError, match="Syntax error"):
        parse_selector("").apply(f"{start}{blank}extension".encode())
