"""Tests for translating Python commands into the Cython code of the compiled core."""

from pathlib import Path

import pytest

from clustrio.node import commands
from clustrio.node.core.translation import (
    TranslationError,
    translate_command_modules,
    translate_shared_module,
)

_SHARED_MODULE_SOURCE = """
LIMIT: Final = INTEGER_MAXIMUM - _SPARE
_SPARE = 7

def halved(number: float) -> float:
    return number / 2
"""
_COUNTING_MODULE_SOURCE = '''
from ..core.vocabulary import Call, in_core
from ..errors import CommandError
from .shared import LIMIT, halved

_TOO_LARGE = CommandError(b"ERR too large")

def unused() -> None:
    print(unknown)

@in_core
def count(call: Call) -> None:
    """Not for the core."""
    is_odd: bool
    number: int = call.integer(1)
    if number > LIMIT:
        raise _TOO_LARGE
    if not number:
        return
    call.reply_double(halved(abs(number)))
'''
_EXPECTED_CYTHON = """
from ..errors import CommandError
cdef object counting__TOO_LARGE = CommandError(b'ERR too large')
cdef int counting_count(Call call) except -1:
    cdef bint is_odd
    cdef int64_t number
    number = call.integer(1)
    if number > 9223372036854775800:
        raise counting__TOO_LARGE
    if not number:
        return 0
    call.reply_double(shared_halved(abs(number)))
    return 0
cdef double shared_halved(double number) except? -1:
    return number / 2
IN_CORE = {
    "counting.count": <size_t>counting_count,
}
"""


def test_cython_translation_includes_only_definitions_used_by_command() -> None:
    lines = translate_command_modules(
        {"counting": _COUNTING_MODULE_SOURCE, "shared": _SHARED_MODULE_SOURCE}
    ).splitlines()
    code = [line for line in lines if line and line[0] not in '"#@']
    assert code == _EXPECTED_CYTHON.strip().splitlines()


def test_cython_translation_rejects_name_unavailable_in_core() -> None:
    text = "from time import time\n@in_core\ndef now(call: Call) -> None: time()"
    with pytest.raises(TranslationError, match="clock: the core has no time"):
        translate_command_modules({"clock": text})


@pytest.mark.slow
def test_all_in_core_commands_can_be_translated_to_cython() -> None:
    """Otherwise, only developers with a C compiler would notice a translation error."""
    paths = Path(commands.__file__).parent.glob("*.py")
    modules = {path.stem: path.read_text() for path in paths}
    marked = sum(text.count("\n@in_core\n") for text in modules.values())
    assert translate_command_modules(modules).count("<size_t>") == marked > 100


_SAMPLE_CLASS_SOURCE = "class Door:\n    def open(self) -> None: pass\n"


def test_cython_translation_turns_method_calls_into_c_calls() -> None:
    assert "door.open_in_c()" in translate_shared_module(
        _SAMPLE_CLASS_SOURCE + "def enter(door): door.open()"
    )


@pytest.mark.parametrize(
    "clash",
    [
        "    open: bool",
        "class Shop:\n    open: bool",
        "class Shop:\n    def open(self) -> None: raise NotImplementedError",
        "def close(shop): shop.open = False",
    ],
)
def test_cython_translation_rejects_attribute_clashing_with_method_name(clash: str) -> None:
    with pytest.raises(TranslationError, match="open is the name of a method"):
        translate_shared_module(_SAMPLE_CLASS_SOURCE + clash)
