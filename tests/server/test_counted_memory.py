"""`used_memory` keeps up with the resident memory, for every command that allocates.

A command allocates if it is declared with `denyoom`. Its requests are generated from its required
arguments, unless `_EXAMPLES` has better ones.
"""

import re
from collections.abc import Iterator, Sequence
from itertools import count, islice
from typing import Final

import pytest

from clustrio.node.commands import load_families
from clustrio.node.core import IS_COMPILED
from clustrio.node.dispatch.argument_syntax import Argument, ArgumentType, parse_arguments
from clustrio.node.dispatch.registry import Flag, declared_commands, walk_specs
from clustrio.tools.dev.workloads.memory.trial import MB, anonymous_memory_bytes

from ..support.platforms import IS_LINUX
from ..support.raw import RawClient
from ..support.servers import client_of, start_clustrio

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not IS_LINUX, reason="reads /proc"),
    pytest.mark.skipif(not IS_COMPILED, reason="the pure-Python core only estimates its memory"),
]

_RATIO_MAX: Final = 1.5
#: Allowance for buffers and partly used pages.
_SLACK_BYTES: Final = 3 * MB // 4
#: The warm-up imports modules, and fills the caches and the queue of unpacked collections.
_WARM_UP_ITERATIONS: Final = 3000
_MEASURED_ITERATIONS: Final = 6000
_ITERATIONS_PER_BATCH: Final = 50
#: A loop ends early once the process has grown this much.
_STOP_AFTER_GROWTH_BYTES: Final = 3 * MB
#: Commands that run only a tenth as many iterations.
_SLOW_COMMAND_PREFIXES: Final = ("ft.", "function|restore", "pfmerge", "ts.createrule")

_GEO_SETUP: Final = "GEOADD source 1 1 a"
_ZSET_SETUP: Final = "ZADD source % %"
_LIST_SETUP: Final = "RPUSH source %"
_STREAM_SETUP: Final = "XGROUP CREATE @ group 0 MKSTREAM; XADD @ %-1 field %"
#: Requests, separated by semicolons. `@` stands for a key, and `%` for a number that increases.
_EXAMPLES: Final = {
    "append": "APPEND @ %%%%%",
    "bf.insert": "BF.INSERT @ ITEMS %",
    "bf.loadchunk": "BF.LOADCHUNK @ 1 !BF.SCANDUMP",
    "bf.reserve": "BF.RESERVE @ 0.01 100",
    "bitfield": "BITFIELD @ SET u8 % 1",
    "bitop": "SET source %; BITOP NOT @ source",
    "blmove": f"{_LIST_SETUP}; BLMOVE source @ LEFT LEFT 0",
    "blmovem": f"{_LIST_SETUP}; BLMOVEM source @ LEFT LEFT 0",
    "brpoplpush": f"{_LIST_SETUP}; BRPOPLPUSH source @ 0",
    "bzmove": f"{_ZSET_SETUP}; BZMOVE source @ MIN 0",
    "cf.loadchunk": "CF.LOADCHUNK @ 1 !CF.SCANDUMP",
    "cf.reserve": "CF.RESERVE @ 100",
    "cl.throttle": "CL.THROTTLE @ 5 1 9999",
    "cms.incrby": "CMS.INITBYDIM @ 10 2; CMS.INCRBY @ % 1",
    "cms.merge": "CMS.INITBYDIM @ 10 2; CMS.MERGE @ 1 @",
    "copy": "HSETEX source EX 9999 FIELDS 1 field %; COPY source @",
    "expire": "SET @ %; EXPIRE @ %",
    "ft.aliasadd": "FT.CREATE index@ PREFIX 1 none SCHEMA a TAG; FT.ALIASADD % index@",
    "ft.aliasupdate": "FT.CREATE index@ PREFIX 1 none SCHEMA a TAG; FT.ALIASUPDATE % index@",
    "ft.alter": "FT.CREATE % PREFIX 1 none SCHEMA a TAG; FT.ALTER % SCHEMA ADD b TEXT",
    "ft.create": "FT.CREATE % PREFIX 1 none SCHEMA a TAG b TEXT c NUMERIC",
    "function|load": "FUNCTION LOAD #!lua~name=l%\nredis.register_function('f%',function()end)",
    "function|restore": "FUNCTION RESTORE !FUNCTION REPLACE",
    "geoadd": "GEOADD @ 1 1 %",
    "georadius": f"{_GEO_SETUP}; GEORADIUS source 1 1 1 KM STORE @",
    "georadiusbymember": f"{_GEO_SETUP}; GEORADIUSBYMEMBER source a 1 KM STORE @",
    "geosearchstore": f"{_GEO_SETUP}; GEOSEARCHSTORE @ source FROMMEMBER a BYRADIUS 1 KM",
    "hexpire": "HSET @ % %; HEXPIRE @ % FIELDS 1 %",
    "hsetex": "HSETEX @ EX % FIELDS 1 % %",
    # Each command parses the whole document, so a shared key would measure that temporary memory.
    "json.arrappend": "JSON.SET % $ []; JSON.ARRAPPEND % $ %",
    "json.arrinsert": "JSON.SET % $ []; JSON.ARRINSERT % $ 0 %",
    "json.merge": 'JSON.MERGE % $ {"%":[%]}',
    "json.mset": "JSON.MSET % $ [%]",
    "json.set": "JSON.SET % $ {}; JSON.SET % $.a [%]",
    "json.strappend": 'JSON.SET % $ ""; JSON.STRAPPEND % $ "%"',
    "lease|fill": "LEASE TAKE @ % 999999; LEASE FILL @ % % 999999",
    "lease|take": "LEASE TAKE @ % 999999",
    "linsert": "LPUSH @ pivot; LINSERT @ AFTER pivot %",
    "lmove": f"{_LIST_SETUP}; LMOVE source @ LEFT LEFT",
    "lmovem": f"{_LIST_SETUP}; LMOVEM source @ LEFT LEFT",
    "lpushx": "LPUSH @ %; LPUSHX @ %",
    "lset": "LPUSH @ a; LSET @ 0 %%%%%",
    "msetex": "MSETEX 1 @ % EX %",
    "pfdebug": "PFADD @ %; PFDEBUG TODENSE @",
    "psetex": "PSETEX @ 9999999 %",
    "restore": "RESTORE @ 0 !DUMP",
    "restore-asking": "RESTORE-ASKING @ 0 !DUMP",
    "rpoplpush": f"{_LIST_SETUP}; RPOPLPUSH source @",
    "rpushx": "RPUSH @ %; RPUSHX @ %",
    "sdiffstore": "SADD source a; SDIFFSTORE @ source",
    "setbit": "SETBIT @ % 1",
    "sinterstore": "SADD source a; SINTERSTORE @ source",
    "sort": "SADD source 1; SORT source STORE @",
    "sunionstore": "SADD source a; SUNIONSTORE @ source",
    "tdigest.add": "TDIGEST.CREATE @; TDIGEST.ADD @ %",
    "tdigest.merge": "TDIGEST.CREATE @; TDIGEST.ADD @ %; TDIGEST.MERGE @ 1 @",
    "tdigest.reset": "TDIGEST.CREATE @; TDIGEST.RESET @",
    "throttle": "THROTTLE @ 9999 9999999 SLIDING",
    "topk.add": "TOPK.RESERVE @ 5; TOPK.ADD @ %",
    "topk.incrby": "TOPK.RESERVE @ 5; TOPK.INCRBY @ % 1",
    "ts.add": "TS.ADD @ % % LABELS sensor %",
    "ts.alter": "TS.CREATE @; TS.ALTER @ LABELS sensor %",
    "ts.createrule": "TS.CREATE @; TS.CREATE to%; TS.CREATERULE @ to% AGGREGATION AVG 10",
    "ts.madd": "TS.CREATE @; TS.MADD @ % %",
    "vadd": "VADD @ VALUES 2 1 % %",
    "xadd": "XADD @ IDMP % % * field %",
    "xgroup|create": "XGROUP CREATE @ % 0 MKSTREAM",
    "xgroup|createconsumer": f"{_STREAM_SETUP}; XGROUP CREATECONSUMER @ group %",
    "xidmprecord": "XADD @ %-1 field %; XIDMPRECORD @ producer % %-1",
    "xreadgroup": f"{_STREAM_SETUP}; XREADGROUP GROUP group % STREAMS @ >",
    "xsetid": "XADD @ %-1 field %; XSETID @ %-2",
    "zdiffstore": "ZADD source 1 a; ZDIFFSTORE @ 1 source",
    "zinterstore": "ZADD source 1 a; ZINTERSTORE @ 1 source",
    "zmove": f"{_ZSET_SETUP}; ZMOVE source @ MIN",
    "zmovemember": f"{_ZSET_SETUP}; ZMOVEMEMBER source @ MEMBERS 1 %",
    "zrangestore": "ZADD source 1 a; ZRANGESTORE @ source 0 -1",
    "zunionstore": "ZADD source 1 a; ZUNIONSTORE @ 1 source",
}
#: The requests that produce the serialized values in the examples.
_DUMP_REQUESTS: Final = {
    "!BF.SCANDUMP": ("BF.RESERVE source 0.01 100", "BF.SCANDUMP source 0"),
    "!CF.SCANDUMP": ("CF.ADD source a", "CF.SCANDUMP source 0"),
    "!DUMP": ("HSETEX source EX 9999 FIELDS 1 field a", "DUMP source"),
    "!FUNCTION": (_EXAMPLES["function|load"].replace("%", ""), "FUNCTION DUMP"),
}
_PLACEHOLDER_BY_TYPE: Final = {
    ArgumentType.KEY: "@",
    ArgumentType.INTEGER: "1",
    ArgumentType.DOUBLE: ".5",
}


def _required_arg_templates(arguments: Sequence[Argument]) -> Iterator[str]:
    for argument in (each for each in arguments if not each.is_optional):
        if argument.token:
            yield argument.token
        if argument.type is ArgumentType.ONEOF:
            yield from _required_arg_templates(argument.arguments[:1])
        elif argument.type is ArgumentType.BLOCK:
            yield from _required_arg_templates(argument.arguments)
        elif argument.type is not ArgumentType.PURE_TOKEN:
            yield _PLACEHOLDER_BY_TYPE.get(argument.type, "%")


def _build_request_templates() -> dict[str, str]:
    load_families()
    generated = {
        spec.full_name: " ".join(
            (
                *spec.full_name.split("|"),
                *_required_arg_templates(parse_arguments(spec.args_syntax)),
            )
        )
        for spec in walk_specs(declared_commands())
        if Flag.DENYOOM in spec.flags
    }
    return generated | _EXAMPLES


_REQUEST_TEMPLATES: Final = _build_request_templates()


def _encode_arg(client: RawClient, text: str) -> bytes:
    if text not in _DUMP_REQUESTS:
        return text.replace("~", " ").encode()
    for request in _DUMP_REQUESTS[text]:
        dumped = client.call(*(_encode_arg(client, each) for each in request.split(" "))).value
    dumped = dumped[1].value if isinstance(dumped, tuple) else dumped
    assert isinstance(dumped, bytes)
    return dumped


def _used_bytes(client: RawClient) -> int:
    """Return `used_memory`, plus the memory of Lua, which INFO reports separately as in Redis."""
    text = client.call("INFO", "memory").value
    assert isinstance(text, bytes)
    return sum(map(int, re.findall(rb"used_memory(?:_vm_total|_scripts)?:(\d+)", text)))


def _expand_template(template: list[list[tuple[bytes, bool]]], number: int) -> list[list[bytes]]:
    # Every other iteration uses the same key, so that it outgrows its compact encoding.
    key = b"key:%d" % (number % 2 and number)
    return [
        [
            arg.replace(b"@", key).replace(b"%", b"%d" % number) if is_text else arg
            for arg, is_text in request
        ]
        for request in template
    ]


@pytest.mark.ci_cases("set", "hset", "rpush", "sadd", "zadd", "xadd", "json.set")
@pytest.mark.parametrize("name", sorted(_REQUEST_TEMPLATES))
def test_used_memory_tracks_resident_memory_for_each_allocating_command(name: str) -> None:
    with start_clustrio("--maxmemory", "1gb") as server, client_of(server) as client:
        template = [
            [(_encode_arg(client, text), text not in _DUMP_REQUESTS) for text in request.split(" ")]
            for request in _REQUEST_TEMPLATES[name].split("; ")
        ]
        starts = count(10_000, _ITERATIONS_PER_BATCH)

        def run(iterations: int) -> tuple[int, int]:
            """Return how much the process and `used_memory` have grown."""
            used_bytes = _used_bytes(client)
            resident_bytes = anonymous_memory_bytes(server.pid)
            batches = (
                iterations
                // _ITERATIONS_PER_BATCH
                // (10 if name.startswith(_SLOW_COMMAND_PREFIXES) else 1)
            )
            for start in islice(starts, batches):
                numbers = range(start, start + _ITERATIONS_PER_BATCH)
                requests = [
                    each for number in numbers for each in _expand_template(template, number)
                ]
                last_reply = client.pipeline(requests)[-1]
                assert last_reply.type_byte != b"-", f"{name} needs a valid example: {last_reply}"
                if anonymous_memory_bytes(server.pid) - resident_bytes > _STOP_AFTER_GROWTH_BYTES:
                    break
            return anonymous_memory_bytes(server.pid) - resident_bytes, _used_bytes(
                client
            ) - used_bytes

        run(_WARM_UP_ITERATIONS)
        grown_bytes, counted_bytes = run(_MEASURED_ITERATIONS)
        assert grown_bytes <= _RATIO_MAX * counted_bytes + _SLACK_BYTES
