"""COMMAND: the command table for clients, derived from the declarations.

The replies are cached, because cluster clients request the whole table when they connect, and
redis-cli requests the documentation. So are the parts that many commands have in common. The first
reply still takes tens of milliseconds, so it is built in steps.
"""

import itertools
from collections.abc import Callable, Iterable, Iterator
from functools import cache

from ...slots import keyspec
from ..dispatch.argument_syntax import Argument, parse_arguments
from ..dispatch.chore_waits import SlowReplies
from ..dispatch.gate import Gate
from ..dispatch.registry import CommandSpec, Flag, command, since, walk_specs
from ..dispatch.session import Session
from ..errors import SYNTAX_ERROR, CommandError
from ..resp.encoder import RawReply, Resp2, SetReply, Status, array, bulk, bulk_array, integer
from ..values.glob import glob_match
from .container_commands import declare_container_command

_SUBCOMMAND_FLAGS = "loading stale"
_ACL_CATEGORY = "connection"
_KEY_ACCESS_FLAGS = frozenset({"RO", "RW", "OW", "RM"})
_VALUE_COMPARISON_OPTIONS = frozenset({b"IFEQ", b"IFNE", b"IFDEQ", b"IFDNE"})


def _available_commands(session: Session, gate: Gate) -> dict[str, CommandSpec]:
    """Return the specs of the commands available on this node, keyed by name."""
    names = gate.commands_by_name
    return {name.decode("latin-1"): command.spec for name, command in names.items()}


def _find_command_spec(session: Session, name: bytes, gate: Gate) -> CommandSpec | None:
    """Look up a command such as `get` or `client|list`, ignoring case."""
    parent, _, child = name.upper().partition(b"|")
    command = gate.commands_by_name.get(parent)
    if command is not None and child:
        command = command.subcommands.get(child)
    return None if command is None else command.spec


def _describe_all(
    gate: Gate, encoder: Resp2, header: bytes, describe: Callable[[Resp2, CommandSpec], bytes]
) -> Iterator[bytes]:
    """Yield the steps of a reply about all commands for `SlowReplies`. `describe` is cached."""
    replies = gate.command_table_replies
    key = (encoder, describe)
    parts = [header]
    for each in gate.commands_by_name.values():
        # Another client's request may have finished the reply in the meantime.
        if key in replies:
            break
        for spec in (*each.spec.subcommands.values(), each.spec):
            yield b""
            description = describe(encoder, spec)
        parts.append(description)
    yield replies.setdefault(key, b"".join(parts))


def _simple_string_set(names: Iterable[str]) -> SetReply:
    return SetReply(Status(name.encode()) for name in names)


@cache
def _encoded_simple_string_set(encoder: Resp2, *names: str) -> RawReply:
    return RawReply(encoder.encode(_simple_string_set(names)))


# --- COMMAND INFO --------------------------------------------------------------------------------


def _format_key_flag(flag: str) -> str:
    return flag if flag in _KEY_ACCESS_FLAGS else flag.lower()


def _key_search_spec_fields(kind: str, **fields: str | int) -> dict[str, object]:
    return {"type": kind, "spec": fields}


def _begin_search_fields(spec: keyspec.KeySpec) -> dict[str, object]:
    match spec.begin_search:
        case keyspec.BeginAtIndex(position):
            return _key_search_spec_fields("index", index=position)
        case keyspec.BeginAfterKeyword(keyword, start_from):
            return _key_search_spec_fields("keyword", keyword=keyword, startfrom=start_from)
    return _key_search_spec_fields("unknown")


def _find_keys_fields(spec: keyspec.KeySpec) -> dict[str, object]:
    match spec.find:
        case keyspec.FindRange(last_key, step, limit):
            return _key_search_spec_fields("range", lastkey=last_key, keystep=step, limit=limit)
        case keyspec.FindByKeyCount(index, first_key, step):
            return _key_search_spec_fields(
                "keynum", keynumidx=index, firstkey=first_key, keystep=step
            )
    return _key_search_spec_fields("unknown")


@cache
def _encode_key_spec(encoder: Resp2, spec: keyspec.KeySpec) -> RawReply:
    notes = {"notes": spec.notes} if spec.notes else {}
    fields = {
        "flags": _simple_string_set(map(_format_key_flag, spec.flags)),
        "begin_search": _begin_search_fields(spec),
        "find_keys": _find_keys_fields(spec),
    }
    return RawReply(encoder.encode(notes | fields))


@cache
def command_info_entry(encoder: Resp2, spec: CommandSpec) -> RawReply:
    """Return a command's ten-field entry in COMMAND INFO."""
    flags = spec.flag_names()
    if keyspec.has_movable_keys(spec.key_specs) and "movablekeys" not in flags:
        flags.append("movablekeys")
    children = [command_info_entry(encoder, child) for child in spec.subcommands.values()]
    fields = (
        spec.full_name,
        spec.arity,
        _encoded_simple_string_set(encoder, *flags),
        *keyspec.legacy_key_range(spec.key_specs),
        _encoded_simple_string_set(encoder, *(f"@{category}" for category in spec.categories)),
        SetReply(spec.tips),
        SetReply(_encode_key_spec(encoder, keys) for keys in spec.key_specs),
        # As in Redis: an array of subcommands, but an empty set if there are none.
        children or SetReply(),
    )
    return RawReply(encoder.encode(fields))


def _command_info_for_all(
    session: Session, args: list[bytes], gate: Gate, replies: SlowReplies
) -> bytes:
    """Returns information about all commands."""
    header = b"*%d\r\n" % len(gate.commands_by_name)
    return replies.build(session, _describe_all(gate, session.encoder, header, command_info_entry))


declare_container_command(
    "COMMAND",
    "Returns information about all commands",
    "2.8.13",
    "5.0.0",
    group="server",
    arity=-1,
    flags=_SUBCOMMAND_FLAGS,
    function=_command_info_for_all,
    complexity="O(N) in the number of commands",
    categories=_ACL_CATEGORY,
    tips="nondeterministic_output_order",
)


@command("COMMAND COUNT", _SUBCOMMAND_FLAGS, categories=_ACL_CATEGORY)
@since("2.8.13")
def command_count(session: Session, args: list[bytes], gate: Gate) -> bytes:
    """Counts the commands."""
    return integer(len(gate.commands_by_name))


@command("COMMAND INFO [command-name...]", _SUBCOMMAND_FLAGS, categories=_ACL_CATEGORY)
@since("2.8.13", "O(N) in the number of commands requested", tips="nondeterministic_output_order")
def command_info(session: Session, args: list[bytes], gate: Gate, replies: SlowReplies) -> bytes:
    """Returns information about some or all commands."""
    if len(args) == 2:
        return _command_info_for_all(session, args, gate, replies)
    encoder = session.encoder
    found = [_find_command_spec(session, name, gate) for name in args[2:]]
    return array(
        [
            encoder.null_array if spec is None else command_info_entry(encoder, spec)
            for spec in found
        ],
    )


# --- COMMAND DOCS --------------------------------------------------------------------------------


def _argument_docs(argument: Argument, key_index: Iterator[int]) -> dict[str, object]:
    fields: dict[str, object] = {"name": argument.name, "type": argument.type.value}
    if argument.type.value == "key":
        fields["key_spec_index"] = next(key_index)
    if argument.token is not None:
        fields["token"] = argument.token
    flags = {
        "optional": argument.is_optional,
        "multiple": argument.is_multiple,
        "multiple_token": argument.is_multiple_token,
    }
    if any(flags.values()):
        fields["flags"] = _simple_string_set(name for name, is_set in flags.items() if is_set)
    if argument.arguments:
        fields["arguments"] = [_argument_docs(child, key_index) for child in argument.arguments]
    return fields


@cache
def _encode_argument_docs(encoder: Resp2, declaration: str) -> RawReply:
    key_index = itertools.count()
    arguments = [_argument_docs(each, key_index) for each in parse_arguments(declaration)]
    return RawReply(encoder.encode(arguments))


@cache
def _encode_command_docs(encoder: Resp2, spec: CommandSpec) -> bytes:
    """Return a command's name and documentation, as an entry of a map."""
    fields: dict[str, object] = {
        "summary": spec.summary,
        "since": spec.since,
        "group": spec.group,
        "complexity": spec.complexity,
    }
    if spec.deprecation_info is not None:
        fields["doc_flags"] = _simple_string_set(["deprecated"])
        fields["deprecated_since"], fields["replaced_by"] = spec.deprecation_info
    if spec.args_syntax:
        fields["arguments"] = _encode_argument_docs(encoder, spec.args_syntax)
    if spec.subcommands:
        fields["subcommands"] = RawReply(_encode_docs_map(encoder, spec.subcommands.values()))
    return bulk(spec.full_name.encode()) + encoder.encode(fields)


def _encode_docs_map(encoder: Resp2, specs: Iterable[CommandSpec]) -> bytes:
    entries = [_encode_command_docs(encoder, spec) for spec in dict.fromkeys(specs)]
    return encoder.map_header(len(entries)) + b"".join(entries)


@command("COMMAND DOCS [command-name...]", _SUBCOMMAND_FLAGS, categories=_ACL_CATEGORY)
@since("7.0.0", "O(N) in the number of commands requested", tips="nondeterministic_output_order")
def command_docs(session: Session, args: list[bytes], gate: Gate, replies: SlowReplies) -> bytes:
    """Returns the documentation of some or all commands."""
    encoder = session.encoder
    if len(args) == 2:
        header = encoder.map_header(len(gate.commands_by_name))
        return replies.build(session, _describe_all(gate, encoder, header, _encode_command_docs))
    found = (_find_command_spec(session, name, gate) for name in args[2:])
    return _encode_docs_map(encoder, filter(None, found))


# --- COMMAND LIST --------------------------------------------------------------------------------


@command(
    "COMMAND LIST [FILTERBY (MODULE module-name|ACLCAT category|PATTERN pattern)]",
    _SUBCOMMAND_FLAGS,
    categories=_ACL_CATEGORY,
)
@since("7.0.0", "O(N) in the number of commands", tips="nondeterministic_output_order")
def command_list(session: Session, args: list[bytes], gate: Gate) -> bytes:
    """Lists the names of all commands, or of those that match a filter."""
    if len(args) == 2:
        return bulk_array(
            [spec.full_name.encode() for spec in walk_specs(_available_commands(session, gate))]
        )
    if len(args) != 5 or args[2].upper() != b"FILTERBY":
        raise SYNTAX_ERROR
    filter_value = args[4]
    match args[3].upper():
        case b"MODULE":
            found: list[CommandSpec] = []
        case b"ACLCAT":
            category = filter_value.decode("latin-1").lower()
            found = [
                spec
                for spec in walk_specs(_available_commands(session, gate))
                if category in spec.categories
            ]
        case b"PATTERN":
            found = [
                spec
                for spec in walk_specs(_available_commands(session, gate))
                if glob_match(filter_value, spec.full_name.encode(), ignore_case=True)
            ]
        case _:
            raise SYNTAX_ERROR
    return bulk_array([spec.full_name.encode() for spec in found])


# --- COMMAND GETKEYS -----------------------------------------------------------------------------


def _spec_and_key_positions(
    session: Session, request: list[bytes], gate: Gate
) -> tuple[CommandSpec, list[tuple[int, keyspec.KeySpec]]]:
    """Return a request's command spec and key positions. Raise an error if it has no keys."""
    spec = _find_command_spec(session, request[0], gate)
    if spec is not None and spec.subcommands and len(request) > 1:
        spec = spec.subcommands.get(request[1].decode("latin-1").upper())
    if spec is None:
        raise CommandError(b"ERR Invalid command specified")
    if all(keys.has_flag("NOT_KEY") for keys in spec.key_specs):
        raise CommandError(b"ERR The command has no key arguments")
    if not spec.accepts_arg_count(len(request)):
        raise CommandError(b"ERR Invalid number of arguments specified for command")
    try:
        found = keyspec.key_positions(spec.key_specs, request)
    except keyspec.InvalidKeySpecError:
        found = []
    if not found and Flag.NO_MANDATORY_KEYS not in spec.flags:
        raise CommandError(b"ERR Invalid arguments specified for command")
    return spec, found


@command("COMMAND GETKEYS command [arg...]", _SUBCOMMAND_FLAGS, categories=_ACL_CATEGORY)
@since("2.8.13", "O(N) in the number of arguments")
def command_getkeys(session: Session, args: list[bytes], gate: Gate) -> bytes:
    """Extracts the keys from a full command."""
    request = args[2:]
    _, found = _spec_and_key_positions(session, request, gate)
    return bulk_array([request[position] for position, _ in found])


def _effective_key_flags(
    spec: CommandSpec, request: list[bytes], keys: keyspec.KeySpec
) -> list[str]:
    """Return a key's access flags, which for some commands depend on the options given."""
    upper = [arg.upper() for arg in request[2:]]
    if spec.full_name == "set":
        if b"GET" in upper[1:]:
            return ["RW", "access", "update"]
        return ["OW" if _VALUE_COMPARISON_OPTIONS.isdisjoint(upper[1:]) else "RW", "update"]
    if spec.full_name == "delex":
        return ["RM" if _VALUE_COMPARISON_OPTIONS.isdisjoint(upper) else "RW", "delete"]
    if spec.full_name == "bitfield" and not {b"SET", b"INCRBY"} & set(upper):
        return ["RO", "access"]
    return [_format_key_flag(flag) for flag in keys.flags if flag.lower() != "variable_flags"] + [
        "variable_flags" for flag in keys.flags if flag.lower() == "variable_flags"
    ]


@command("COMMAND GETKEYSANDFLAGS command [arg...]", _SUBCOMMAND_FLAGS, categories=_ACL_CATEGORY)
@since("7.0.0", "O(N) in the number of arguments")
def command_getkeysandflags(session: Session, args: list[bytes], gate: Gate) -> bytes:
    """Extracts the keys and their access flags from a full command."""
    request = args[2:]
    spec, found = _spec_and_key_positions(session, request, gate)
    return session.encoder.encode(
        [
            (request[position], _simple_string_set(_effective_key_flags(spec, request, keys)))
            for position, keys in found
        ]
    )
