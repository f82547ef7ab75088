"""Finding the objects of a module in the client, and assigning their state in an interpreter.

`Pair` executes a module twice, as those two processes do. ``tests/e2e/differential`` has the tests on real processes.
"""

import pickle
import sys
from collections.abc import Iterator
from functools import partial
from importlib import reload
from importlib.machinery import ModuleSpec
from itertools import count
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from raftctl.client.program.main_program import MainTracker
from raftctl.client.serialization.pickling import dump_call
from raftd.tasks import cloudpickle
from raftd.tasks.python.pickling.pickles import dump_module_objects, stamp
from raftd.tasks.python.reporting import call_warnings
from raftd.tasks.python.state import module_index, module_objects
from raftd.tasks.python.state.module_index import INDEX
from tests.support.threads import races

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
    module.__spec__ = ModuleSpec(name, None)
    exec(source, vars(module))
    return module


@pytest.fixture(autouse=True)
def _fresh_process(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    for name in ("_originals", "_stamps", "_baselines"):
        monkeypatch.setattr(module_objects, name, {})
    monkeypatch.setitem(sys.modules, "settings_classes", create_module("settings_classes", CLASSES))
    INDEX.reset()
    yield
    sys.modules.pop(NAME, None)
    INDEX.reset()


class Pair:
    """The client's and an interpreter's instance of a module that defines ``X``."""

    def __init__(self, source: str) -> None:
        source = f"from settings_classes import *\n{source}"
        self.client, self.interpreter = create_module(NAME, source), create_module(NAME, source)
        sys.modules[NAME] = self.interpreter
        self._stamps = map(str, count())

    def send(self, change: str = "") -> Any:
        """Run a statement in the client, and deliver ``X``. Return what a call would use."""
        exec(change, vars(self.client))
        copy = pickle.loads(cloudpickle.dumps(self.client.X))
        return module_objects.adopt([((NAME, "X"), copy, next(self._stamps))])[id(copy)]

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
    ("local_change", "client_change", "expected", "warning_count"),
    [
        ("X.update(a=2)", "", {"a": 2, "b": 1}, 0),
        ("X.update(a=2)", "X['a'] = 2", {"a": 2, "b": 1}, 0),
        ("None", "X['b'] = 2", {"a": 1, "b": 2}, 0),
        ("X.update(a=2)", "X['b'] = 2", {"a": 1, "b": 2}, 1),
        ("X.update(a=threading.Lock())", "X['b'] = 2", {"a": 1, "b": 2}, 1),
        ("X.update(a=2)", "X = [1]", [1], 1),
    ],
)
def test_second_state_replaces_local_changes_with_a_warning(
    monkeypatch: pytest.MonkeyPatch,
    local_change: str,
    client_change: str,
    expected: object,
    warning_count: int,
) -> None:
    warnings: dict[str, str] = {}
    monkeypatch.setattr(call_warnings, "print_and_warn_once", warnings.__setitem__)
    pair = Pair("X = dict(a=1, b=1)")
    pair.send()
    pair.evaluate(local_change)
    assert (pair.send(client_change), len(warnings)) == (expected, warning_count)


def test_unchanged_lambda_within_a_changed_part_keeps_its_module() -> None:
    pair = Pair("X = dict(model=dict(hook=lambda: N, size=1)); N = 1")
    model = pair.send("X['model']['size'] = 2")["model"]
    assert model["size"] == 2
    assert model["hook"].__globals__ is vars(pair.interpreter)


def test_unchanged_parts_keep_their_identity() -> None:
    pair = Pair("X = dict(items=[Box()], tags={'a', 'b'}, nan=float('nan'), hook=lambda: N, size=1); N = 1")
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


def test_module_that_imports_late_receives_the_copy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path])
    copy = ["client"]
    assert module_objects.adopt([((NAME, "X"), copy, "stamp")])[id(copy)] is copy
    (tmp_path / f"{NAME}.py").write_text("X = []")
    monkeypatch.syspath_prepend(tmp_path)
    assert __import__(NAME).X is copy


# --- the index --------------------------------------------------------------------------------------------------------


@pytest.fixture(params=["own", "site-packages"])
def module(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    (tmp_path / request.param).mkdir()
    (tmp_path / request.param / f"{NAME}.py").write_text("X = [1]")
    monkeypatch.syspath_prepend(tmp_path / request.param)
    return __import__(NAME)


def has_home(value: object) -> bool:
    return stamp(value).endswith(f"{NAME}.X")


def test_index_follows_rebinding_and_reloading(module: Any) -> None:
    first = module.X
    assert has_home(first)
    module.X = second = [1]
    assert (has_home(first), has_home(second)) == (False, True)
    reload(module)
    assert (has_home(second), has_home(module.X)) == (False, True)


def test_plain_call_does_not_read_modules(monkeypatch: pytest.MonkeyPatch) -> None:
    source = "import os, json\nfrom os.path import join\nN = 1\nclass A: pass\ndef f(): return os, join, A, N"
    main = create_module("__main__", source)
    monkeypatch.setitem(sys.modules, "__main__", main)
    monkeypatch.delattr(module_index, "_iter_modules")
    assert dump_call(main.f, ([1], {"a": 2}), {})


def test_new_values_do_not_read_all_modules_again(module: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    assert has_home(module.X)
    monkeypatch.delattr(module_index, "_iter_modules")
    assert [has_home([number]) for number in range(3)] == [False] * 3
    assert has_home({"nested": module.X})


def test_new_executor_reuses_an_unchanged_snapshot(module: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "__main__", create_module("__main__", f"from {NAME} import X"))
    tracker = MainTracker()
    first = tracker.refresh()
    tracker.invalidate()
    assert tracker.refresh() is first


@pytest.mark.ci
def test_many_imported_objects_need_one_search(module: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    vars(module).update({f"X{number}": [number] for number in range(20)})
    monkeypatch.setitem(sys.modules, "__main__", create_module("__main__", f"from {NAME} import *"))
    searches, search = count(), module_index._search
    monkeypatch.setattr(module_index, "_search", lambda ids: (next(searches), search(ids))[1])
    tracker = MainTracker()
    tracker.refresh()
    assert len(dump_module_objects(tracker.homes, {})[0][NAME]) == 21
    assert next(searches) == 1


@pytest.mark.ci
def test_concurrent_first_lookups_both_find_the_home(module: Any) -> None:
    lookup = partial(has_home, module.X)
    cls = type(INDEX)
    for race in races(cls.find, cls.find_within, cls._read_new_modules, cls._add_homes):
        INDEX.reset()
        assert race.run(lookup, lookup) == (True, True)
