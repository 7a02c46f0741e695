"""Records `tools/local/emulation.tsv`, the data of the `emulate` option, from the real servers.

    python -m clustrio.tests.support.engines --emulated
    python -m clustrio.tests.differential.emulation_table

Each row starts with its kind:

* `server`: a name, the product and the version in HELLO, and `redis_version` in INFO.
* `module`: a name in MODULE LIST, and the command that decides whether it is listed.
* `has`: servers, the first of them for each product, and their commands and subcommands. All other
  commands are hidden, so record again after adding one.
* `rejects`: servers, the first versions that accept the request, its command, an example of its
  arguments, their pattern, and the error.

conda-forge doesn't offer the servers in `RECORDED_ONCE`, so their rows are kept. For newer entries
of `FORMS`, they are assumed to reject what the next version rejects.
"""

import re
from collections import defaultdict
from pathlib import Path
from typing import Final, NamedTuple

from clustrio.node.cluster_client.nodes import parse_info_fields
from clustrio.node.commands import load_families
from clustrio.node.config.syntax import split_args
from clustrio.node.dispatch.registry import declared_commands, walk_specs
from clustrio.node.extensions.declaring import EXTENSION_COMMAND_GROUP
from clustrio.tools import local

from ..support.engines import EMULATED_ENGINES, REDIS_8_8, Engine
from ..support.generation.requests import iter_command_docs, version_number
from ..support.raw import RawClient, Reply
from ..support.servers import client_of

TABLE_PATH: Final = Path(local.__file__).with_name("emulation.tsv")
#: The servers that were built from source and recorded once, each with the next version.
RECORDED_ONCE: Final = {"redis-6.0": "redis-6.2", "valkey-8.1": "valkey-9.0"}


class Form(NamedTuple):
    """A kind of request that only some servers accept."""

    command: str
    #: Arguments that are valid after `prepare_keys()`.
    example: str
    #: Matches the start of the arguments, each followed by a space. `A` stands for any argument.
    pattern: str

    @property
    def args(self) -> list[str]:
        return [*self.command.split("|"), *(split_args(self.example) or ())]


_XADD_OPTIONS: Final = (
    r"A (?:(?:NOMKSTREAM|KEEPREF|DELREF|ACKED|(?:MAXLEN|MINID)(?: [=~])? A|LIMIT A) )*"
)
_READ_OPTIONS: Final = r"(?:GROUP A A )?(?:(?!STREAMS )A )*"
_UPPERCASE_UNIT: Final = r"(?!(?-i:m|km|ft|mi) )(?:M|KM|FT|MI) "
_SHAPE_WITH_UPPERCASE_UNIT: Final = rf"(?:A )*BY(?:RADIUS|BOX A) A {_UPPERCASE_UNIT}"
_CLIENT_FILTERS: Final = r"A (?:A A )*"
_VALKEY_FILTER: Final = r"(?:NOT-A|CAPA|DB|FLAGS|IDLE|IP|LIB-NAME|LIB-VER|NAME|TYPE PRIMARY) "
_FORM_ROWS: Final = (
    ("set", "key v IFEQ x", r"A A (?:A )*IFEQ "),
    ("set", "key v IFNE x", r"A A (?:A )*IFNE "),
    ("set", "key v IFDEQ 0123456789abcdef", r"A A (?:A )*IFD(?:EQ|NE) "),
    ("set", "key v GET", r"A A (?:A )*GET "),
    ("set", "key v EXAT 9999999999", r"A A (?:A )*[EP]XAT "),
    ("set", "key v NX GET", r"A A (?=(?:A )*NX )(?:A )*GET "),
    ("expire pexpire expireat pexpireat", "key 60 NX", r"A A A "),
    ("increx", "counter NX", r"A (?:A )*[NX]X "),
    ("lpop rpop", "list 1", r"A A "),
    ("bitcount", "key 0 1 BIT", r"A A A A "),
    ("bitpos", "key 1 0 1 BIT", r"A A A A A "),
    ("bitop", "DIFF key key key", r"(?:DIFF1?|ANDOR|ONE) "),
    ("hscan", "hash 0 NOVALUES", r"A A (?:(?:MATCH|COUNT) A )*NOVALUES "),
    ("hsetex", "hash NX FIELDS 1 f v", r"A (?:(?!FIELDS )A )*[NX]X "),
    ("zscan", "zset 0 NOSCORES", r"A A (?:(?:MATCH|COUNT) A )*NOSCORES "),
    ("zadd", "zset GT 1 m", r"A (?:(?:NX|XX|CH|INCR) )*[GL]T "),
    ("zrange", "zset 0 1 REV", r"A A A (?:A )*(?:BYSCORE|BYLEX|REV|LIMIT) "),
    ("zrank zrevrank", "zset m WITHSCORE", r"A A A "),
    ("zunion zinter", "1 zset AGGREGATE COUNT", r"(?:A )*AGGREGATE COUNT "),
    ("zunionstore zinterstore", "zset 1 zset AGGREGATE COUNT", r"(?:A )*AGGREGATE COUNT "),
    ("geoadd", "zset NX 1 1 m", r"A (?:NX|XX|CH) "),
    ("geodist", "zset m m KM", rf"A A A {_UPPERCASE_UNIT}"),
    ("georadius georadius_ro", "zset 1 1 1 KM", rf"A A A A {_UPPERCASE_UNIT}"),
    ("georadius georadius_ro", "zset 1 1 1 km COUNT 1 ANY", r"A A A A A (?:A )*ANY "),
    ("georadiusbymember georadiusbymember_ro", "zset m 1 KM", rf"A A A {_UPPERCASE_UNIT}"),
    ("georadiusbymember georadiusbymember_ro", "zset m 1 km COUNT 1 ANY", r"A A A A (?:A )*ANY "),
    ("geosearch", "zset FROMMEMBER m BYRADIUS 1 KM", _SHAPE_WITH_UPPERCASE_UNIT),
    ("geosearchstore", "key zset FROMMEMBER m BYRADIUS 1 KM", _SHAPE_WITH_UPPERCASE_UNIT),
    ("geosearch", "zset BYPOLYGON 3 0 0 0 2 2 0", r"A (?:A )*BYPOLYGON \d"),
    ("geosearchstore", "key zset BYPOLYGON 3 0 0 0 2 2 0", r"A A (?:A )*BYPOLYGON \d"),
    ("xadd", "stream NOMKSTREAM * f v", rf"{_XADD_OPTIONS}(?:NOMKSTREAM|MINID|LIMIT) "),
    ("xadd", "stream 9-* f v", rf"{_XADD_OPTIONS}\d+-\* "),
    ("xadd", "stream KEEPREF * f v", rf"{_XADD_OPTIONS}(?:KEEPREF|DELREF|ACKED) "),
    ("xadd", "stream IDMPAUTO p * f v", rf"{_XADD_OPTIONS}IDMP(?:AUTO)? "),
    ("xtrim", "stream MINID 1", r"A (?:A )*(?:MINID|LIMIT) "),
    ("xtrim", "stream MAXLEN 1 KEEPREF", r"A (?:A )*(?:KEEPREF|DELREF|ACKED) "),
    ("xrange xrevrange", "stream (1 (9", r"A (?:A )?\("),
    ("xpending", "stream g IDLE 1 - + 1", r"A A (?:IDLE |(?:A )?\()"),
    ("xread", "STREAMS stream +", r"(?:A )*STREAMS A (?:A )*\+ "),
    ("xread", "MAXCOUNT 1 STREAMS stream 0", rf"{_READ_OPTIONS}MAX(?:COUNT|SIZE) "),
    ("xreadgroup", "GROUP g c MAXCOUNT 1 STREAMS stream >", rf"{_READ_OPTIONS}MAX(?:COUNT|SIZE) "),
    ("xreadgroup", "GROUP g c CLAIM 1 STREAMS stream >", r"GROUP A A (?:(?!STREAMS )A )*CLAIM "),
    ("xgroup|create", "stream other 0 ENTRIESREAD 1", r"A A A A (?:A )*ENTRIESREAD "),
    ("xgroup|setid", "stream g 0 ENTRIESREAD 1", r"A A A A ENTRIESREAD "),
    ("xsetid", "stream 9 ENTRIESADDED 9", r"A A A "),
    ("flushall flushdb", "SYNC", r"SYNC "),
    ("script|flush", "SYNC", r"A A "),
    ("eval", r'"#!lua\nreturn 0" 0', r"#!"),
    ("script|load", r'"#!lua\nreturn 0"', r"A #!"),
    ("info", "server clients", r"A A "),
    ("config|get", "save port", r"A A A "),
    ("config|set", "hz 10 timeout 0", r"A A A A "),
    ("acl|setuser", "app %R~key", r"A A (?:A )*(?:%|\(|CLEARSELECTORS )"),
    ("client|kill", "LADDR 127.0.0.1:1", rf"{_CLIENT_FILTERS}LADDR "),
    ("client|kill", "MAXAGE 99999", rf"{_CLIENT_FILTERS}MAXAGE "),
    ("client|kill", "NAME app", _CLIENT_FILTERS + _VALKEY_FILTER),
    ("client|list", "ID 1", r"A ID "),
    ("client|list", "NAME app", _CLIENT_FILTERS + _VALKEY_FILTER),
    ("client|list", "USER default", rf"{_CLIENT_FILTERS}(?:L?ADDR|MAXAGE|SKIPME|USER) "),
    ("client|pause", "0 WRITE", r"A A A "),
)
FORMS: Final = tuple(
    Form(command, example, pattern)
    for commands, example, pattern in _FORM_ROWS
    for command in commands.split()
)
#: These weren't tried when Redis 6.0 was recorded. According to COMMAND DOCS, they are new in 6.2.
_MISSING_FROM_REDIS_6_0: Final = (
    ("client|kill", "LADDR 127.0.0.1:1"),
    ("client|list", "ID 1"),
    ("client|pause", "0 WRITE"),
)
_MODULE_COMMAND: Final = re.compile(r"(bf|cf|cms|ft|json|tdigest|topk|ts)\.")
_COMMAND_BY_MODULE: Final = {
    "bf": "bf.add",
    "ReJSON": "json.set",
    "search": "ft.search",
    "timeseries": "ts.add",
    "vectorset": "vadd",
}
_PREPARING_REQUESTS: Final = (
    "FLUSHALL",
    "SET key v",
    "RPUSH list a",
    "HSET hash f v",
    "GEOADD zset 1 1 m",
    "XADD stream 1 f v",
    "XGROUP CREATE stream g 0",
)


class _Recording(NamedTuple):
    identity: list[str]
    commands: set[str]
    #: By the command and the example of a form.
    errors: dict[tuple[str, str], str]


def prepare_keys(client: RawClient) -> None:
    """Replace a server's data with the keys that the examples use."""
    for request in _PREPARING_REQUESTS:
        assert not client.call(*request.split()).is_error


def _name_of(entry: Reply) -> str:
    return entry.items[0].text.decode().lower()


def _list_commands(client: RawClient, server: str, since_by_command: dict[str, str]) -> set[str]:
    product, _, text = server.partition("-")
    version = version_number(text)
    entries = client.call("COMMAND").items
    found = set(map(_name_of, entries))
    if version < (7, 0):
        # Redis 6 lists neither QUIT nor its subcommands.
        found.add("quit")
        for name, since in since_by_command.items():
            if name.rpartition("|")[0] in found and version_number(since) <= version:
                found.add(name)
    else:
        found.update(_name_of(child) for entry in entries for child in entry.items[9].items)
    specs = list(walk_specs(declared_commands()))
    if product == "redis" and version >= (8, 0):
        # The official packages include the modules, but conda-forge's don't.
        modules = (spec for spec in specs if spec.group == EXTENSION_COMMAND_GROUP)
        found.update(spec.full_name for spec in modules if _MODULE_COMMAND.match(spec.full_name))
    return found & {spec.full_name for spec in specs}


def _record(engine: Engine, since_by_command: dict[str, str]) -> _Recording:
    with engine.start() as server, client_of(server) as client:
        _, product, _, version, *_ = client.call("HELLO", 2).items
        redis_version = parse_info_fields(client.call("INFO").text.decode())["redis_version"]
        commands = _list_commands(client, engine.name, since_by_command)
        errors = {}
        for form in (each for each in FORMS if each.command in commands):
            prepare_keys(client)
            if (reply := client.call(*form.args)).is_error:
                errors[form.command, form.example] = reply.text.decode().strip()
    identity = [product.text.decode(), version.text.decode(), redis_version]
    return _Recording(identity, commands, errors)


def _read_recording(server: str, next_version: _Recording) -> _Recording:
    identity = []
    commands = set()
    errors = dict(next_version.errors)
    if server == "redis-6.0":
        errors |= dict.fromkeys(_MISSING_FROM_REDIS_6_0, "ERR syntax error")
    for line in TABLE_PATH.read_text("utf-8").splitlines():
        kind, servers, *fields = line.split("\t")
        if server not in servers.split():
            continue
        if kind == "server":
            identity = fields
        elif kind == "has":
            commands.update(fields[-1].split())
        else:
            *_, command, example, _, error = fields
            errors[command, example] = error
    return _Recording(identity, commands, errors)


def _first_versions(servers: list[str]) -> str:
    """Return the oldest Redis and the oldest Valkey among sorted servers, for a message."""
    first_by_product = {each.partition("-")[0]: each for each in reversed(servers)}
    return " and ".join(sorted(first_by_product.values())) or "none"


def record_table() -> str:
    """Start each server, and return the contents of the table."""
    load_families()
    with REDIS_8_8.start() as newest, client_of(newest) as client:
        since = {name: since for name, token, since in iter_command_docs(client) if not token}
    recordings = {engine.name: _record(engine, since) for engine in EMULATED_ENGINES}
    for server, next_version in RECORDED_ONCE.items():
        recordings[server] = _read_recording(server, recordings[next_version])
    recordings = dict(sorted(recordings.items()))
    rows = [["server", server, *each.identity] for server, each in recordings.items()]
    rows += [["module", *pair] for pair in _COMMAND_BY_MODULE.items()]
    commands_by_servers = defaultdict[str, list[str]](list)
    for command in sorted({name for each in recordings.values() for name in each.commands}):
        servers = " ".join(name for name, each in recordings.items() if command in each.commands)
        commands_by_servers[servers].append(command)
    for servers, names in commands_by_servers.items():
        rows.append(["has", servers, _first_versions(servers.split()), " ".join(names)])
    for command, example, short_pattern in FORMS:
        pattern = re.sub(r"\bA\b", r"\\S+", short_pattern)
        servers_by_error = defaultdict[str, list[str]](list)
        for server, each in recordings.items():
            if command in each.commands:
                servers_by_error[each.errors.get((command, example), "")].append(server)
        first = _first_versions(servers_by_error.pop("", []))
        for error, names in servers_by_error.items():
            rows.append(["rejects", " ".join(names), first, command, example, pattern, error])
    return "".join("\t".join(row) + "\n" for row in rows)


if __name__ == "__main__":
    TABLE_PATH.write_text(record_table(), "utf-8", newline="\n")
