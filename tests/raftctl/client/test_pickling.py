"""Caching pickled functions never changes the result of a call."""

from __future__ import annotations

import math
import pickle
import sys
from collections.abc import Callable
from dataclasses import dataclass
from types import FunctionType, ModuleType
from typing import Any

import cloudpickle
import pytest

from raftctl.client import pickling
from raftctl.client.pickling import dump_call
from raftd.tasks import pickles

factor = 2
offsets = [1]


def run(data: bytes) -> Any:
    """Run a pickled call."""
    fn, args, kwargs = pickle.loads(data)
    return fn(*args, **kwargs)


def mark_as_main(fn: Callable[..., Any]) -> Callable[..., Any]:
    """Mark a function as defined in ``__main__``, so that cloudpickle pickles it by value."""
    assert isinstance(fn, FunctionType)
    fn.__module__ = "__main__"
    return fn


@pytest.fixture(autouse=True)
def _clear_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pickling._FunctionCache, "last", None)


@pytest.fixture
def pickled(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """Record every object that cloudpickle pickles during the test."""
    seen: list[object] = []

    class Pickler(pickles.CallPickler):
        def dump(self, value: object) -> None:
            seen.append(value)
            super().dump(value)

    monkeypatch.setattr(pickles, "CallPickler", Pickler)
    return seen


def test_a_function_is_pickled_once_for_many_calls(pickled: list[object]) -> None:
    square = mark_as_main(lambda x: math.floor(x * x * factor))
    assert [run(dump_call(square, (n,), {})) for n in range(5)] == [2 * n * n for n in range(5)]
    assert pickled == [square]


def test_functions_of_a_loop_share_their_code_but_not_their_closure() -> None:
    def times(n: int) -> Callable[[int], int]:
        return lambda x: x * n

    functions = [mark_as_main(lambda x, n=n: x + n) for n in range(3)]
    functions += [mark_as_main(times(n)) for n in range(3)]
    assert [run(dump_call(fn, (10,), {})) for fn in functions] == [10, 11, 12, 0, 10, 20]


def test_changed_variables_are_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    count = 1

    def calculate(x: int) -> int:
        return x * factor + count + offsets[0]

    def result() -> int:
        found: int = run(dump_call(mark_as_main(calculate), (10,), {}))
        return found

    assert result() == 22
    count = 2
    assert result() == 23
    monkeypatch.setitem(globals(), "factor", 3)
    assert result() == 33
    offsets[0] += 4
    try:
        assert result() == 37
    finally:
        offsets[0] -= 4


def test_changed_defaults_and_attributes_are_seen() -> None:
    def calculate(x: int, y: int = 1, *, z: int = 0) -> int:
        return x + y + z

    assert run(dump_call(mark_as_main(calculate), (1,), {})) == 2
    calculate.__defaults__ = (5,)
    assert run(dump_call(calculate, (1,), {})) == 6
    calculate.__kwdefaults__ = {"z": 3}
    assert run(dump_call(calculate, (1,), {})) == 9
    calculate.__kwdefaults__["z"] = 4
    assert run(dump_call(calculate, (1,), {})) == 10
    calculate.unit = "m"  # type: ignore[attr-defined]  # functions can have attributes
    assert pickle.loads(dump_call(calculate, (1,), {}))[0].unit == "m"


def test_variables_that_appear_later_are_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    read = mark_as_main(eval("lambda: later", globals()))
    with pytest.raises(NameError):
        run(dump_call(read, (), {}))
    monkeypatch.setitem(globals(), "later", 7)
    assert run(dump_call(read, (), {})) == 7


def test_a_module_that_only_this_process_has_is_included() -> None:
    made = ModuleType("made")
    made.value = 1  # type: ignore[attr-defined]  # modules can have attributes
    read = mark_as_main(lambda: made.value)
    assert run(dump_call(read, (), {})) == 1
    made.value = 2  # type: ignore[attr-defined]  # as above
    assert run(dump_call(read, (), {})) == 2


def test_the_method_of_a_list_is_pickled_with_its_list() -> None:
    known = [1]
    method = known.count
    count = mark_as_main(lambda: method(1))
    assert run(dump_call(count, (), {})) == 1
    known.append(1)
    assert run(dump_call(count, (), {})) == 2


class Point:
    """An argument of a user-defined type."""

    def __init__(self, x: int) -> None:
        self.x = x

    def moved(self, other: Point) -> bool:
        """Mutate this point, and return whether `other` is an alias that changed with it."""
        self.x += 1
        return other.x == self.x


def test_all_arguments_arrive() -> None:
    first = mark_as_main(lambda *args, **kwargs: (args, kwargs))
    shared = ["x"]
    for args, kwargs in (
        ((), {}),
        ((1, "args", b"x" * 100_000), {"args": None}),
        ((shared, shared), {"name": {1.5: {2, 3}}}),
        ((len, Point), {}),
        (("x" * 70_000, ["y" * 70_000]), {"z": ("x" * 70_000,)}),
    ):
        assert run(dump_call(first, args, kwargs)) == (args, kwargs)
    (one, same), _ = run(dump_call(first, (shared, shared), {}))
    assert one is same
    assert run(dump_call(first, (Point(3),), {}))[0][0].x == 3


def test_a_method_and_its_argument_stay_the_same_object() -> None:
    point = Point(1)
    assert run(dump_call(point.moved, (point,), {}))


def test_an_import_can_change_what_a_function_needs(pickled: list[object]) -> None:
    square = mark_as_main(lambda x: x * x)
    dump_call(square, (1,), {})
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "imported_later", ModuleType("imported_later"))
        dump_call(square, (1,), {})
    assert pickled == [square, square]


def test_a_module_can_be_registered_to_be_pickled_by_value(monkeypatch: pytest.MonkeyPatch) -> None:
    """Users register it with their own cloudpickle, which is another module than ours."""
    module = ModuleType("unknown_to_the_node")
    exec("def double(x): return 2 * x", vars(module))
    monkeypatch.setitem(sys.modules, module.__name__, module)
    by_name = dump_call(module.double, (4,), {})
    cloudpickle.register_pickle_by_value(module)
    try:
        by_value = dump_call(module.double, (4,), {})
    finally:
        cloudpickle.unregister_pickle_by_value(module)
    monkeypatch.delitem(sys.modules, module.__name__)
    assert run(by_value) == 8
    with pytest.raises(ModuleNotFoundError):
        run(by_name)


def test_the_pickle_contains_the_file_name_for_tracebacks() -> None:
    for argument in (1, ValueError()):  # only calls with plain arguments use a stored pickle of the function
        function, _, _ = pickle.loads(dump_call(lambda value: value, (argument,), {}))
        assert function.__code__.co_filename == __file__


@dataclass(frozen=True)
class Unchangeable(Exception):
    """An exception whose attributes cannot be set in the usual way."""


@pytest.mark.parametrize("error", [ValueError("no good"), Unchangeable()])
def test_remote_traceback_becomes_the_cause(error: Exception) -> None:
    data = pickle.dumps((error, "Traceback ..."))
    assert isinstance(pickling.load_error("t3", data).__cause__, pickling.RemoteTraceback)
