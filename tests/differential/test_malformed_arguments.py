"""Commands of Redis 8 reject malformed arguments with the same error messages as Redis."""

from collections.abc import Iterator
from itertools import product

import pytest

from ..support.engines import REDIS_8_8
from ..support.memory_node import MemoryNode, reply_to_python
from ..support.raw import RawClient
from ..support.servers import client_of

pytestmark = [pytest.mark.redis_model, pytest.mark.slow]

SETUP_COMMANDS = (
    "FLUSHALL|HSET h a 1|SET n 5|SET negative -5|SET infinite inf|XADD s 1-1 f v|XADD s 1-2 f v"
    "|XIDMPRECORD s p i 1-1|XGROUP CREATE s g 0"
)
FIELDS_OPTIONS = "FIELDS|FIELDS 1 a|FIELDS 0 a|FIELDS 3000000000 a|FIELDS 3 a|x"
EXPIRATION_OPTIONS = "EX|EX 999|EX x|PX -1|PERSIST|KEEPTTL"
#: For each command, the beginnings of its requests, and the options that may follow in any order.
#: An underscore stands for an empty argument.
REQUESTS = {
    "HGETEX": ("h|n", f"{FIELDS_OPTIONS}|{EXPIRATION_OPTIONS}"),
    "HSETEX": ("h|n", f"{FIELDS_OPTIONS}|{EXPIRATION_OPTIONS}|FIELDS 1 a 1|FXX"),
    "HEXPIRE": ("h 999|h x|n 999", f"{FIELDS_OPTIONS}|NX|XX"),
    "INCREX": (
        "n|h|negative|infinite",
        "BYINT x|BYFLOAT 1|BYFLOAT inf|LBOUND x|LBOUND 9223372036854775807 SATURATE|UBOUND 1"
        "|ENX|PERSIST|EX 0|x",
    ),
    "XNACK": (
        "s g FAIL|s g x|s other x",
        "IDS|IDS 1 1-1|IDS 1 x|IDS 0|IDS 9 1-1|FORCE|RETRYCOUNT x|RETRYCOUNT -1|x",
    ),
    "XIDMPRECORD": ("s p|s _|missing p", "i|_|1-2|9-9|x"),
    "XCFGSET": ("s|n|missing", "IDMP-DURATION 5|IDMP-DURATION 0|IDMP-MAXSIZE x|IDMP-MAXSIZE|x"),
}


@pytest.fixture(scope="module")
def redis() -> Iterator[RawClient]:
    with REDIS_8_8.start() as server, client_of(server) as client:
        yield client


@pytest.mark.parametrize("name", REQUESTS)
def test_malformed_arguments_of_redis_8_commands_give_same_errors(
    redis: RawClient, name: str
) -> None:
    node = MemoryNode()
    for line in SETUP_COMMANDS.split("|"):
        assert node.call(*line.split()) == reply_to_python(redis.call(*line.split()))
    starts, options = (each.split("|") for each in REQUESTS[name])
    for parts in product([name], starts, options, ["", *options]):
        args = [arg.strip("_") for arg in " ".join(parts).split()]
        assert (args, node.call(*args)) == (args, reply_to_python(redis.call(*args)))
