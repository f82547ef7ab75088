"""Assigning the state of a module's object in an interpreter.

`Pair` executes a module twice, as a client and an interpreter do. ``tests/e2e/differential`` uses real processes.
"""

import io
import pickle
import sys
from collections.abc import Iterator
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

import pytest

from raftd.calls.pickling.variable_pickles import VariablePickler
from raftd.calls.state.imported_objects import ImportedObjects

NAME = "settings_module"

CLASSES = """
import array, collections, random, threading
class Box:
    def __init__(self, **attributes): vars(self).update(attributes)
class Slots:
    __slots__ = ("a", "b")
class Cached:
    def __init__(self): self.size, self.lock = 1, threading.Lock()
    def __getstate__(self): return {"size": self.size}
"""


def create_module(name: str, source: str) -> ModuleType:
    module = ModuleType(name)
    module.__spec__, module.__file__ = ModuleSpec(name, None), f"/project/{name}.py"
    exec(source, vars(module))
    return module


@pytest.fixture(autouse=True)
def _fresh_process(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setitem(sys.modules, "settings_classes", create_module("settings_classes", CLASSES))
    yield
    sys.modules.pop(NAME, None)


class Pair:
    """The client's and an interpreter's instance of a module that defines ``X``."""

    def __init__(self, source: str) -> None:
        source = f"from settings_classes import *\n{source}"
        self.client, self.interpreter = create_module(NAME, source), create_module(NAME, source)
        sys.modules[NAME] = self.interpreter
        self.objects = ImportedObjects()

    def send(self, change: str = "") -> Any:
        """Run a statement in the client, and deliver ``X``. Return what a call would use."""
        exec(change, vars(self.client))
        sys.modules[NAME] = self.client
        VariablePickler(file := io.BytesIO(), root=self.client.X).dump(self.client.X)
        sys.modules[NAME] = self.interpreter
        copy = pickle.loads(file.getvalue())
        self.objects.update((NAME, "X"), copy)
        return self.objects.resolve(copy)

    def evaluate(self, expression: str) -> Any:
        return eval(expression, vars(self.interpreter))


@pytest.mark.parametrize(
    ("definition", "change", "expression", "expected"),
    [
        ("X = dict(a=1, b=2)", "del X['a']", "X", {"b": 2}),
        ("X = dict(db=dict(a=1, b=2))", "del X['db']['a']", "X", {"db": {"b": 2}}),
        ("X = Box(a=1)", "del X.a", "vars(X)", {}),
        ("X = Slots(); X.a = 1", "del X.a; X.b = 2", "hasattr(X, 'a'), X.b", (False, 2)),
        ("X = [1, 2]", "X.pop(0)", "X", [2]),
        ("X = {1, 2}", "X ^= {2, 3}", "X", {1, 3}),
        ("X = collections.deque([1], 2)", "X += 2, 3", "list(X)", [2, 3]),
        ("X = collections.OrderedDict(a=1, b=2)", "del X['a']; X['c'] = 3", "X.popitem(False)", ("b", 2)),
        ("X = collections.defaultdict(list, a=[])", "X.clear()", "X['b'], list(X)", ([], ["b"])),
        ("X = random.Random()", "X.seed(1)", "X.random() == random.Random(1).random()", True),
        ("X = Cached()", "X.size = 2", "X.size, X.lock.locked()", (2, False)),
        ("X = Box(); X.me = X", "X.a = 1", "X.me is X, X.a", (True, 1)),
        ("X = dict(a=1, b=2)", "X['a'] = X.pop('a')", "list(X)", ["b", "a"]),
        ("X = dict(f=lambda: 1)", "X['f'] = lambda: 2", "X['f']()", 2),
        ("X = dict(f=lambda: min)", "X['f'] = lambda: max", "X['f']()", max),
        ("X = dict(a={-1})", "X['a'] = {-2}", "X", {"a": {-2}}),
        ("X = dict(a=1)", "X['a'] = True", "repr(X)", "{'a': True}"),
        ("X = dict(a=bytes(2_000_000), b=1)", "del X['b']", "list(X)", ["a"]),
    ],
)
def test_client_change_is_applied_in_place(
    definition: str, change: str, expression: str, expected: object
) -> None:
    pair = Pair(definition)
    original = pair.interpreter.X
    assert pair.send(change) is original is pair.interpreter.X
    assert pair.evaluate(expression) == expected


@pytest.mark.parametrize(
    ("client_change", "expected"), [("", {"a": 2, "b": 1}), ("X['b'] = 2", {"a": 1, "b": 2})]
)
def test_late_copy_replaces_the_initializers_changes_only_if_it_differs(
    client_change: str, expected: object
) -> None:
    pair = Pair("X = dict(a=1, b=1)")
    pair.objects.record_baseline((NAME, "X"), has_initializer=True)
    pair.evaluate("X.update(a=2)")
    assert pair.send(client_change) == expected


def test_unchanged_lambda_within_a_changed_part_keeps_its_module() -> None:
    pair = Pair("X = dict(model=dict(hook=lambda: N, size=1)); N = 1")
    model = pair.send("X['model']['size'] = 2")["model"]
    assert model["size"] == 2
    assert model["hook"].__globals__ is vars(pair.interpreter)


def test_unchanged_parts_keep_their_identity() -> None:
    pair = Pair("X = dict(items=[Box()], tags={'a', 'b'}, hook=lambda: N, size=1); N = 1")
    before = dict(pair.interpreter.X)
    after = pair.send("X['size'] = N = 2")
    assert [key for key in before if before[key] is not after[key]] == ["size"]


@pytest.mark.parametrize("key", ["KEYS[0]", "(1, KEYS[0])"])
def test_unchanged_dict_keeps_keys_that_compare_by_identity(key: str) -> None:
    pair = Pair(f"KEYS = [Box()]; X = dict(table={{{key}: 1}}, size=1)")
    pair.send("X['size'] = 2")
    assert pair.evaluate(f"X['table'].get({key}), X['size']") == (1, 2)


@pytest.mark.parametrize(
    ("definition", "change", "expression"),
    [
        ("X = dict(model=SMALL)", "X['model'] = dict(size=2)", "X['model']"),
        ("X = SMALL", "X = dict(size=2)", "X"),
    ],
)
def test_replaced_object_is_not_overwritten(definition: str, change: str, expression: str) -> None:
    pair = Pair(f"SMALL = dict(size=1); {definition}")
    pair.send(change)
    assert pair.evaluate(f"SMALL, {expression}") == ({"size": 1}, {"size": 2})


def test_opaque_object_is_rebound_in_every_module(monkeypatch: pytest.MonkeyPatch) -> None:
    pair = Pair("X = array.array('i', [1])")
    importer = create_module("importer", f"from {NAME} import X as Y")
    monkeypatch.setitem(sys.modules, "importer", importer)
    assert pair.send() is importer.Y
    assert pair.send("X[0] = 2") is importer.Y is pair.interpreter.X
    assert importer.Y[0] == 2


def test_placeholder_is_rebound_alone() -> None:
    pair = Pair("X = OTHER = None")
    assert pair.send("X = Box()") is pair.interpreter.X
    assert pair.interpreter.OTHER is None
