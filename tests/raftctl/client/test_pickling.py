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


def run_pickled(data: bytes) -> Any:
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
    objects: list[object] = []

    class Pickler(pickles.CallPickler):
        def dump(self, value: object) -> None:
            objects.append(value)
            super().dump(value)

    monkeypatch.setattr(pickles, "CallPickler", Pickler)
    return objects


def test_function_is_pickled_once_for_many_calls(pickled: list[object]) -> None:
    square = mark_as_main(lambda x: math.floor(x * x * factor))
    assert [run_pickled(dump_call(square, (n,), {})) for n in range(5)] == [2 * n * n for n in range(5)]
    assert pickled == [square]


def test_closures_with_same_code_are_not_confused() -> None:
    def times(n: int) -> Callable[[int], int]:
        return lambda x: x * n

    functions = [mark_as_main(lambda x, n=n: x + n) for n in range(3)]
    functions += [mark_as_main(times(n)) for n in range(3)]
    assert [run_pickled(dump_call(fn, (10,), {})) for fn in functions] == [10, 11, 12, 0, 10, 20]


def test_changed_variable_invalidates_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    count = 1

    def calculate(x: int) -> int:
        return x * factor + count + offsets[0]

    def result() -> int:
        value: int = run_pickled(dump_call(mark_as_main(calculate), (10,), {}))
        return value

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


def test_changed_default_or_attribute_invalidates_cache() -> None:
    def calculate(x: int, y: int = 1, *, z: int = 0) -> int:
        return x + y + z

    assert run_pickled(dump_call(mark_as_main(calculate), (1,), {})) == 2
    calculate.__defaults__ = (5,)
    assert run_pickled(dump_call(calculate, (1,), {})) == 6
    calculate.__kwdefaults__ = {"z": 3}
    assert run_pickled(dump_call(calculate, (1,), {})) == 9
    calculate.__kwdefaults__["z"] = 4
    assert run_pickled(dump_call(calculate, (1,), {})) == 10
    calculate.unit = "m"  # type: ignore[attr-defined]  # functions can have attributes
    assert pickle.loads(dump_call(calculate, (1,), {}))[0].unit == "m"


def test_newly_defined_global_invalidates_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    read = mark_as_main(eval("lambda: later", globals()))
    with pytest.raises(NameError):
        run_pickled(dump_call(read, (), {}))
    monkeypatch.setitem(globals(), "later", 7)
    assert run_pickled(dump_call(read, (), {})) == 7


def test_dynamic_module_is_pickled_by_value() -> None:
    module = ModuleType("dynamic")
    module.value = 1  # type: ignore[attr-defined]  # modules can have attributes
    read = mark_as_main(lambda: module.value)
    assert run_pickled(dump_call(read, (), {})) == 1
    module.value = 2  # type: ignore[attr-defined]  # as above
    assert run_pickled(dump_call(read, (), {})) == 2


def test_builtin_method_is_pickled_with_current_instance() -> None:
    items = [1]
    method = items.count
    count = mark_as_main(lambda: method(1))
    assert run_pickled(dump_call(count, (), {})) == 1
    items.append(1)
    assert run_pickled(dump_call(count, (), {})) == 2


class Point:
    """An argument of a user-defined type."""

    def __init__(self, x: int) -> None:
        self.x = x

    def shift(self, other: Point) -> bool:
        """Mutate this point, and return whether `other` is an alias that changed with it."""
        self.x += 1
        return other.x == self.x


def test_arguments_round_trip() -> None:
    echo = mark_as_main(lambda *args, **kwargs: (args, kwargs))
    shared = ["x"]
    for args, kwargs in (
        ((), {}),
        ((1, "args", b"x" * 100_000), {"args": None}),
        ((shared, shared), {"name": {1.5: {2, 3}}}),
        ((len, Point), {}),
        (("x" * 70_000, ["y" * 70_000]), {"z": ("x" * 70_000,)}),
    ):
        assert run_pickled(dump_call(echo, args, kwargs)) == (args, kwargs)

    (left, right), _ = run_pickled(dump_call(echo, (shared, shared), {}))
    assert left is right
    (point,), _ = run_pickled(dump_call(echo, (Point(3),), {}))
    assert point.x == 3


def test_aliasing_of_self_and_argument_is_preserved() -> None:
    point = Point(1)
    assert run_pickled(dump_call(point.shift, (point,), {}))


def test_import_invalidates_cache(pickled: list[object]) -> None:
    square = mark_as_main(lambda x: x * x)
    dump_call(square, (1,), {})
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "imported_later", ModuleType("imported_later"))
        dump_call(square, (1,), {})
    assert pickled == [square, square]


def test_register_pickle_by_value_is_honored(monkeypatch: pytest.MonkeyPatch) -> None:
    """Users register modules with the installed cloudpickle, not with raftd's private instance."""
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
    assert run_pickled(by_value) == 8
    with pytest.raises(ModuleNotFoundError):
        run_pickled(by_name)


def test_pickle_keeps_filename_for_tracebacks() -> None:
    for argument in (1, ValueError()):  # only calls with plain arguments use the cache
        function, _, _ = pickle.loads(dump_call(lambda value: value, (argument,), {}))
        assert function.__code__.co_filename == __file__


@dataclass(frozen=True)
class FrozenError(Exception):
    """An exception whose attributes cannot be set in the usual way."""


@pytest.mark.parametrize("error", [ValueError("no good"), FrozenError()])
def test_remote_traceback_becomes_the_cause(error: Exception) -> None:
    data = pickle.dumps((error, "Traceback ..."))
    assert isinstance(pickling.load_error("t3", data).__cause__, pickling.RemoteTraceback)
