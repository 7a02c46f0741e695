"""Patches compiled Lua chunks to work around two properties of Lua 5.1.

**Parameters before `...`** are copied when a function is called, but Lua doesn't reserve stack
space for the copies. If the caller passes fewer arguments, they can overflow the stack
(CVE-2014-5461). A vararg function with more than a few fixed parameters is therefore enclosed in a
wrapper that reserves enough registers for both functions and forwards all arguments:

    function(...) return (function(a, b, c, d, ...) end)(...) end

**Tail calls** to sandbox functions are turned into regular calls. A C function called via `return
f()` can still inspect its caller, but a Lua function can't, because the caller's frame is gone.
Many functions that Redis implements in C are written in Lua here, and their error messages must
include the caller's line. Two kinds of tail calls are rewritten: those at the top level of a
script, which can't recurse, and those to global names, which scripts can't define. Calls between a
script's own functions remain tail calls, so they can nest to any depth.

The input has always just been compiled by the same Lua version; it is never untrusted bytecode.
"""

from operator import itemgetter
from typing import Final

_HEADER_BYTES: Final = 12
_INT_BYTES: Final = 4
_SIZE_T_BYTES: Final = 8
_LUA_NUMBER_BYTES: Final = 8
#: The size of a function's header after the source name: two line numbers, then one byte each for
#: the upvalue count, the parameter count, the vararg flag and the register count.
_FUNCTION_HEADER_BYTES: Final = 2 * _INT_BYTES + 4
#: The maximum number of registers in a function.
_REGISTERS_MAX: Final = 250
#: The stack always has room for this many copied parameters.
_STACK_SAFE_PARAMETERS_MAX: Final = 3
_OP_MOVE = 0
_OP_LOAD_CONSTANT = 1
_OP_GET_UPVALUE = 4
_OP_GET_GLOBAL = 5
_OP_GET_TABLE = 6
_OP_SELF = 11
_OP_CALL = 28
_OP_TAIL_CALL = 29
_OP_RETURN = 30
_OP_SET_LIST = 34
_OP_CLOSURE = 36
_OP_VARARG = 37
#: Instructions that can load a callable value into a register.
_CALLEE_LOADING_OPCODES: Final = frozenset(
    {
        _OP_MOVE,
        _OP_LOAD_CONSTANT,
        _OP_GET_UPVALUE,
        _OP_GET_GLOBAL,
        _OP_GET_TABLE,
        _OP_SELF,
        _OP_CALL,
        _OP_CLOSURE,
    }
)


def patch_bytecode(dumped: bytes) -> bytes | None:
    """Return the patched chunk, or None if a function has too many parameters to wrap."""
    chunk = _ChunkPatcher(dumped)
    chunk.patch_function(_HEADER_BYTES, is_outermost=True)
    return chunk.patched_bytes()


class _ChunkPatcher:
    """A dumped chunk that is parsed and patched in a single pass."""

    def __init__(self, dumped: bytes) -> None:
        self.data = bytearray(dumped)
        #: Pending insertions, as (offset, bytes) pairs.
        self._insertions: list[tuple[int, bytes]] = []
        self._is_patchable = True

    def patched_bytes(self) -> bytes | None:
        """Return the patched chunk, or None if it couldn't be patched."""
        parts: list[bytes | bytearray] = []
        start = 0
        for offset, insertion in sorted(self._insertions, key=itemgetter(0)):
            parts += [self.data[start:offset], insertion]
            start = offset
        return b"".join([*parts, self.data[start:]]) if self._is_patchable else None

    def patch_function(self, offset: int, *, is_outermost: bool) -> int:
        """Patch a function and its nested functions, and return its end offset."""
        start = offset
        offset = self._skip_string(offset) + _FUNCTION_HEADER_BYTES
        upvalues, parameters, is_vararg, registers = self.data[offset - 4 : offset]
        count = self._read_int(offset, _INT_BYTES)
        offset += _INT_BYTES
        self._rewrite_tail_calls(offset, count, is_outermost=is_outermost)
        offset += count * _INT_BYTES
        offset = self._skip_constants(offset)
        count = self._read_int(offset, _INT_BYTES)
        offset += _INT_BYTES
        for _ in range(count):
            offset = self.patch_function(offset, is_outermost=False)
        offset += _INT_BYTES + self._read_int(offset, _INT_BYTES) * _INT_BYTES
        count = self._read_int(offset, _INT_BYTES)
        offset += _INT_BYTES
        for _ in range(count):
            offset = self._skip_string(offset) + 2 * _INT_BYTES
        count = self._read_int(offset, _INT_BYTES)
        offset += _INT_BYTES
        for _ in range(count):
            offset = self._skip_string(offset)
        if is_vararg and parameters > _STACK_SAFE_PARAMETERS_MAX:
            self._wrap_vararg_function(start, offset, upvalues, 1 + parameters + registers)
        return offset

    def _wrap_vararg_function(self, start: int, end: int, upvalues: int, registers: int) -> None:
        """Enclose a function in a wrapper that has `registers` registers and calls it."""
        if registers > _REGISTERS_MAX:
            self._is_patchable = False
            return
        code = [
            _OP_CLOSURE,
            *(_OP_GET_UPVALUE | number << 23 for number in range(upvalues)),
            _OP_VARARG | 1 << 6,
            _OP_TAIL_CALL,
            _OP_RETURN,
        ]
        numbers = [len(code), *code, 0, 1]
        name_end = self._skip_string(start)
        head = self.data[start : name_end + 2 * _INT_BYTES] + bytes([upvalues, 0, 2, registers])
        head += b"".join(number.to_bytes(_INT_BYTES, "little") for number in numbers)
        # The wrapper's three debug information tables are empty.
        self._insertions += [(start, bytes(head)), (end, bytes(3 * _INT_BYTES))]

    def _read_int(self, offset: int, size: int) -> int:
        return int.from_bytes(self.data[offset : offset + size], "little")

    def _skip_string(self, offset: int) -> int:
        return offset + _SIZE_T_BYTES + self._read_int(offset, _SIZE_T_BYTES)

    def _skip_constants(self, offset: int) -> int:
        count = self._read_int(offset, _INT_BYTES)
        offset += _INT_BYTES
        for _ in range(count):
            kind = self.data[offset]
            offset += 1
            if kind == 1:
                offset += 1
            elif kind == 3:
                offset += _LUA_NUMBER_BYTES
            elif kind == 4:
                offset = self._skip_string(offset)
        return offset

    def _rewrite_tail_calls(self, start: int, count: int, *, is_outermost: bool) -> None:
        is_number = False
        for offset in range(start, start + count * _INT_BYTES, _INT_BYTES):
            operation = self.data[offset] & 0x3F
            if is_number:
                is_number = False
            elif operation == _OP_SET_LIST:
                # For a very long list, the next word holds the position rather than an instruction.
                is_number = self._read_int(offset, _INT_BYTES) >> 14 & 0x1FF == 0
            elif operation == _OP_TAIL_CALL and (is_outermost or self._calls_global(start, offset)):
                self.data[offset] = self.data[offset] & 0xC0 | _OP_CALL

    def _calls_global(self, start: int, call_offset: int) -> bool:
        """Return whether the callee is derived from a global, possibly via fields and calls."""
        register = self._read_int(call_offset, _INT_BYTES) >> 6 & 0xFF
        for offset in range(call_offset - _INT_BYTES, start - 1, -_INT_BYTES):
            instruction = self._read_int(offset, _INT_BYTES)
            operation = instruction & 0x3F
            if operation not in _CALLEE_LOADING_OPCODES or instruction >> 6 & 0xFF != register:
                continue
            if operation == _OP_CALL or (
                operation == _OP_GET_TABLE and instruction >> 23 == register
            ):
                continue
            return operation == _OP_GET_GLOBAL
        return False
