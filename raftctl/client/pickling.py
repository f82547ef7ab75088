"""Pickled calls and their results: their format in tasks of the kind ``python``, and the pickling itself.

A call is the pickled tuple ``(function, args, kwargs)``. The task's first argument is the minor version of Python,
because pickled code does not run on another one. A result is the pickled value, or ``(exception, traceback as
text)``. After an exception, the last lines follow that the function has printed.
Unpickling a result can run any code. The client accepts this, because it has sent the function itself.

The processes that run tasks import this module too, so importing it must be quick.
"""

from __future__ import annotations

import io
import pickle
import sys
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from functools import partial
from operator import is_
from types import BuiltinFunctionType, CellType, CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple

from raftctl.client.errors import ResultUnreadable
from raftd.scheduler.state.file_names import INLINE_BYTES
from raftd.tasks.pickle_parts import known_part

MAX_NAME_CHARS = 100  # characters


class RemoteTraceback(Exception):
    """The traceback of an exception that was raised on the cluster; it is the exception's ``__cause__``."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.text = text

    def __str__(self) -> str:
        return f'\n"""\n{self.text}"""'


def load_value(task_id: str, data: bytes) -> Any:
    """Unpickle the result of a call.

    Raises:
        ResultUnreadable: this process cannot unpickle it.
    """
    return _unpickle(task_id, partial(pickle.loads, data))


def _unpickle(task_id: str, load: Callable[[], Any]) -> Any:
    try:
        return load()
    except (Exception, SystemExit) as error:  # this can import modules and run code of the user's classes
        raise ResultUnreadable(
            f"the result of {task_id} cannot be unpickled here: {type(error).__name__}: {error}"
        ) from error


class _PlainUnpickler(pickle.Unpickler):
    """Unpickles only built-in types such as numbers and lists, because other types could execute any code."""

    def find_class(self, module_name: str, global_name: str, /) -> Any:
        raise pickle.UnpicklingError(f"{module_name}.{global_name} is not a built-in type")


def load_plain(data: bytes) -> Any:
    """Unpickle a result that consists of built-in types only. This is quick, and runs no code of the user.

    Raises:
        Exception: the value is of another type, or damaged.
    """
    return _PlainUnpickler(io.BytesIO(data)).load()


def load_error(task_id: str, data: bytes) -> BaseException:
    """Return the exception that a call raised. Its ``__cause__`` contains the traceback from the cluster.

    `data` is the pickled exception and traceback, and then the last lines that the function has printed. They become a
    note, which Python shows below the exception.

    Raises:
        ResultUnreadable: this process cannot unpickle it.
    """
    stream = io.BytesIO(data)
    match _unpickle(task_id, partial(pickle.load, stream)):
        case (BaseException() as error, str(text)):
            # Do not use `raise ... from` or `add_note`: the class may refuse that its attributes are set.
            object.__setattr__(error, "__cause__", RemoteTraceback(text))
            if output := stream.read().decode(errors="replace").rstrip():
                title = f"{task_id} printed before it failed (all of it: raftctl logs {task_id}):"
                note = "\n    ".join((title, *output.splitlines()))
                object.__setattr__(error, "__notes__", [*getattr(error, "__notes__", ()), note])
            return error
        case value:
            raise ResultUnreadable(f"the error of {task_id} is not an exception but a {type(value).__name__}")


@dataclass(frozen=True, slots=True)
class FutureValue:
    """Stands for a future among the arguments of a call.

    The results of all these futures are sent as a list, and `number` is the position in this list.
    """

    number: int


def function_name(fn: Callable[..., Any]) -> str:
    """Return the name of the called function, which ``raftctl`` shows as the task's name."""
    while isinstance(fn, partial):
        fn = fn.func
    return str(getattr(fn, "__name__", type(fn).__name__))[:MAX_NAME_CHARS]


# --- pickling calls ---------------------------------------------------------------------------------------------------


# cloudpickle takes 25 us for a function of the main program, more than everything else that a client does for a call.
# The pickled function can be used again if nothing in it can have changed. This is the case if its defaults, its
# closure and the global variables that it uses are constants, such as numbers, texts and modules. The arguments must be
# of built-in types. All other calls are pickled with cloudpickle each time.

# Parts of the pickle format. The functions below need them to join two pickles.
_PROTOCOL = pickle.HIGHEST_PROTOCOL  # cloudpickle uses it too
_FRAME = b"\x95"  # begins a frame; its length follows in 8 bytes. Short pickles have no frames
_PAIR = b"\x86\x94."  # the end of a pickled pair, which means: make a tuple of two, remember it, stop
# The end of a pickled tuple of three. It can replace `_PAIR` in a frame of a pickle: both are equally long, so the
# length at the beginning of the frame stays correct.
_TRIPLE = b"\x87\x94."

_ATOMIC_TYPES = frozenset((int, float, complex, bool, str, bytes, type(None)))
_ABSENT = object()


class _NotPlainError(Exception):
    """An argument is not of a built-in type."""


class _PlainPickler(pickle.Pickler):
    """Pickles only values of built-in types."""

    def reducer_override(self, value: object, /) -> Any:
        raise _NotPlainError


class _PickledFunction(NamedTuple):
    """A pickled function. It stands for all functions with this code and equal contents, such as a lambda in a loop.

    Attributes:
        names: the global variables that the code may use.
        module_count: how many modules were loaded when the function was pickled. The pickle lists the loaded submodules
            of each package that the function uses. So if this number changes, the function must be pickled again.
        by_value: the modules whose functions are pickled like those of the main program. The user can add more.
        by_value_count: how many these were when the function was pickled.
        contents: everything else in the pickle, to detect changes; None if changes cannot be detected.
        data: the pickle, without its last byte, which means "stop".
        memo: the objects in the pickle, by number; the pickled arguments can refer to them.
    """

    code: CodeType
    names: tuple[str, ...]
    module_count: int
    by_value: Collection[str]
    by_value_count: int
    contents: tuple[Any, ...] | None
    data: bytes = b""
    memo: Any = None


class _FunctionCache:
    """Stores the function that was pickled last."""

    last: _PickledFunction | None = None


class _PieceWriter:
    """The file to which a call is pickled. It keeps what is written in pieces, because some may be large."""

    def __init__(self) -> None:
        self.pieces: list[bytes] = []

    def write(self, data: Any) -> int:
        """Append a piece. It may be the memory of an array, so copy it, unless an earlier call has an equal copy."""
        if type(data) is not bytes:
            view = pickle.PickleBuffer(data).raw()
            data = bytes(view) if (part := known_part(view)) is None else part.data
        self.pieces.append(data)
        return len(data)


def dump_call(fn: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> bytes:
    """Return the pickled tuple ``(fn, args, kwargs)``.

    The pickle contains the functions and classes of the main program, but only the names of those in modules.
    """
    return b"".join(dump_pieces(fn, args, kwargs))


def dump_pieces(
    fn: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any], *, by_name: bool = False
) -> list[bytes]:
    """Return the same as `dump_call`, but in pieces: large values such as arrays are pieces of their own.

    Args:
        by_name: write only names for the main program, too, because the interpreter has imported its file.
    """
    if not by_name and type(fn) is FunctionType and (function := _pickle_function(fn)).contents is not None:
        buffer = io.BytesIO()
        pickler: Any = _PlainPickler(buffer, _PROTOCOL)
        # The function and the arguments become one pickle. So the arguments can refer to objects that the function
        # contains, which `memo` lists.
        pickler.memo = function.memo
        try:
            pickler.dump((args, kwargs))
        except _NotPlainError:
            pass
        else:
            if len(function.data) + buffer.tell() <= INLINE_BYTES:
                return [function.data + _strip_header(buffer.getvalue())[: -len(_PAIR)] + _TRIPLE]
    return dump_value((fn, args, kwargs), by_name)


def dump_arguments(args: tuple[Any, ...], *, by_name: bool) -> list[bytes]:
    """Return only the pickled arguments of a call, in pieces. See `dump_pieces` for `by_name`."""
    if _ATOMIC_TYPES.issuperset(map(type, args)):
        return [pickle.dumps(args, _PROTOCOL)]  # creating a pickler takes ten times as long
    return dump_value(args, by_name)


def dump_value(value: object, by_name: bool) -> list[bytes]:
    """Return a pickled value. Large texts and arrays in it are pieces of their own."""
    from raftd.tasks.pickles import CallPickler, NamePickler  # not at the top, because it loads cloudpickle

    writer = _PieceWriter()
    (NamePickler if by_name else CallPickler)(writer).dump(value)
    return writer.pieces


def _pickle_function(fn: FunctionType) -> _PickledFunction:
    """Return the pickled function. If the last call had an equal function, return the pickle of that function."""
    last, module_count = _FunctionCache.last, len(sys.modules)
    if (
        last is not None
        and last.code is fn.__code__
        and last.module_count == module_count
        and last.by_value_count == len(last.by_value)
    ):
        if last.contents is None:
            return last
        contents = tuple(_iter_contents(fn, last.names))
        if len(contents) == len(last.contents) and all(map(is_, contents, last.contents)):
            return last
    from raftd.tasks.pickles import CallPickler, by_value_modules

    names = tuple(_referenced_names(fn.__code__))
    contents = tuple(_iter_contents(fn, names))
    by_value = by_value_modules()
    function = _PickledFunction(fn.__code__, names, module_count, by_value, len(by_value), None)
    if all(map(_is_constant, contents)):
        buffer = io.BytesIO()
        pickler = CallPickler(buffer)
        pickler.dump(fn)
        data = buffer.getvalue()
        function = function._replace(
            contents=contents, data=data[:2] + _strip_header(data)[:-1], memo=pickler.memo
        )
    _FunctionCache.last = function
    return function


def _strip_header(data: bytes) -> bytes:
    """Return a pickle without its header: the protocol number, and the length of the first frame."""
    return data[11:] if data[2:3] == _FRAME else data[2:]


def _referenced_names(code: CodeType) -> set[str]:
    """Return the names that this code and the functions in it look up, among them those of global variables."""
    nested_code = (const for const in code.co_consts if isinstance(const, CodeType))
    return set(code.co_names).union(*map(_referenced_names, nested_code))


def _iter_contents(fn: FunctionType, names: tuple[str, ...]) -> Iterator[Any]:
    """Yield what cloudpickle includes in the pickle of a function, except the function's code."""
    yield from (fn.__name__, fn.__qualname__, fn.__module__, fn.__doc__, fn.__defaults__, fn.__kwdefaults__)
    yield fn.__dict__ or None
    for name in names:
        yield fn.__globals__.get(name, _ABSENT)
    for cell in fn.__closure__ or ():
        yield _cell_value(cell)
    for name, annotation in fn.__annotations__.items():
        yield name
        yield annotation


def _cell_value(cell: CellType) -> Any:
    try:
        return cell.cell_contents
    except ValueError:  # the program has not assigned a value to this variable yet
        return _ABSENT


def _is_constant(value: object) -> bool:
    """Return whether a value can never change, so that its pickle stays valid."""
    match value:
        case tuple():
            return type(value) is tuple and all(map(_is_constant, value))
        case ModuleType():
            return sys.modules.get(value.__name__) is value
        case BuiltinFunctionType():
            # A function such as `math.sin` belongs to a module. `[].append` belongs to a list, which can change.
            return isinstance(value.__self__, ModuleType)
        case type():
            return value.__module__ == "builtins"
    return value is _ABSENT or type(value) in _ATOMIC_TYPES
