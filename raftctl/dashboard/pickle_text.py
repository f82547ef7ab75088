"""Describes the result of a Python function without unpickling it, because unpickling can run any code.

A pickle is a program for a stack machine. `pickletools` reads its instructions, and says what each takes from the
stack. Here they build a tree of texts instead of objects: ``{'acc': 0.93, 'loss': Decimal('0.1')}``.
"""

from __future__ import annotations

import pickletools
import struct
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import islice

MAX_INSTRUCTIONS = 50_000
MAX_PIECES = 1_000
MAX_DEPTH = 10
MAX_CHARS = 1_000

_CONSTANTS = {"NONE": "None", "NEWTRUE": "True", "NEWFALSE": "False"}
_BRACKETS = {"list": "[]", "tuple": "()", "dict": "{}", "set": "{}", "frozenset": "{}"}
_NUMPY_FORMATS = {"'f8'": "<d", "'f4'": "<f", "'i8'": "<q", "'i4'": "<i", "'b1'": "?"}
_FILLING = ("APPEND", "APPENDS", "SETITEM", "SETITEMS", "ADDITEMS", "BUILD")


@dataclass(slots=True)
class _Value:
    """A text, and the items that follow it in brackets. If `has_keys`, keys and values alternate."""

    text: str
    brackets: str = ""
    items: list[_Value] = field(default_factory=list)
    has_keys: bool = False
    data: bytes = b""


def describe(data: bytes) -> str:
    """Return a pickled value about as Python prints it. A large value is shortened, and any bytes are accepted."""
    stacks: list[list[_Value]] = [[]]  # each mark begins a new one
    memo: dict[object, _Value] = {}
    try:
        for code, argument, _ in islice(pickletools.genops(data), MAX_INSTRUCTIONS):
            if code.name == "STOP":
                pieces = list(islice(_pieces(stacks[0][-1], MAX_DEPTH), MAX_PIECES))
                return "".join(pieces) + "…" * (len(pieces) == MAX_PIECES)
            if code.name == "MARK":
                stacks.append([])
            elif code.name == "MEMOIZE" or code.name.endswith("PUT"):
                memo[len(memo) if argument is None else argument] = stacks[-1][-1]
            elif code.name.endswith("GET"):
                stacks[-1].append(memo[argument])
            else:
                taken = code.stack_before
                marked = stacks.pop() if pickletools.markobject in taken else None
                count = len(taken) if marked is None else taken.index(pickletools.markobject)
                operands = [stacks[-1].pop() for _ in range(count)][::-1] + (marked or [])
                stacks[-1] += [_result(code, argument, operands) for _ in code.stack_after]
        start = "".join(islice(_pieces(stacks[0][0], MAX_DEPTH), MAX_PIECES))
    except (ValueError, LookupError, OverflowError, struct.error):
        return f"{len(data):,} bytes that this page cannot describe"
    return f"{len(data):,} bytes that begin with {start}…"


def _result(code: pickletools.OpcodeInfo, argument: object, operands: list[_Value]) -> _Value:
    """Return what an instruction puts on the stack."""
    kind = code.stack_after[0].name
    if code.name in _FILLING:
        operands[0].items += operands[1:]
        operands[0].has_keys |= code.name.startswith("SETITEM")
        return operands[0]
    if kind in _BRACKETS:
        return _Value("", _BRACKETS[kind], operands)
    if code.name == "STACK_GLOBAL":
        return _Value(".".join(one.text.strip("'") for one in operands)[:MAX_CHARS])
    if code.name in ("REDUCE", "NEWOBJ", "NEWOBJ_EX"):
        return _numpy_number(*operands[:2]) or _Value(
            operands[0].text or "object", "()", operands[1].items[:MAX_DEPTH]
        )
    if operands:
        return operands[0]
    if isinstance(argument, bytes | bytearray):
        return _Value(f"<{len(argument):,} bytes>", data=bytes(argument[:8]))
    text = _CONSTANTS.get(code.name) or repr(argument)
    return _Value(text[:MAX_CHARS] + "…" * (len(text) > MAX_CHARS))


def _numpy_number(function: _Value, arguments: _Value) -> _Value | None:
    """Return the number if this call makes one of NumPy, such as the result of ``mean``. It is stored as bytes."""
    if not function.text.endswith("multiarray.scalar"):
        return None
    dtype, number = arguments.items
    layout = _NUMPY_FORMATS.get(dtype.items[0].text)
    return _Value(repr(struct.unpack(layout, number.data)[0])) if layout else None


def _pieces(value: _Value, depth: int) -> Iterator[str]:
    """Yield the text of a value. The depth is limited, because a list can contain itself."""
    yield value.text + value.brackets[:1]
    for position, item in enumerate(value.items if depth else [_Value("…")] if value.items else []):
        if position:
            yield ": " if value.has_keys and position % 2 else ", "
        yield from _pieces(item, depth - 1)
    yield value.brackets[1:]
