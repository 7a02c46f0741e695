"""Dependency injection: functions and constructors receive parts according to their parameter
types.
"""

import pytest

from clustrio.node.dispatch.parts import NodeParts
from clustrio.node.errors import CommandError


class Data:
    def __init__(self) -> None:
        self.keys = ["a"]


class Feature:
    def __init__(self, data: Data, limit: int, step: int = 1) -> None:
        self.data = data
        self.limit = limit
        self.step = step


def command(session: str, args: list[str], data: Data, feature: Feature) -> list[str]:
    return [session, *args, *data.keys, str(feature.limit)]


def test_parts_injects_dependencies_by_parameter_type() -> None:
    parts = NodeParts()
    data = parts.add(Data())
    bound = parts.bind(command, 2)
    with pytest.raises(CommandError, match="cluster support disabled"):
        bound("client", [])
    feature = parts.add(parts.construct(Feature, 5))
    assert (feature.data, feature.limit, feature.step) == (data, 5, 1)
    # It makes no difference whether the function was bound before or after the part was added.
    for function in (bound, parts.bind(command, 2)):
        assert function("client", ["x"]) == ["client", "x", "a", "5"]


def test_bind_returns_function_unchanged_if_it_has_no_dependencies() -> None:
    def ping(session: str, args: list[str]) -> str:
        return "PONG"

    assert NodeParts().bind(ping, 2) is ping
