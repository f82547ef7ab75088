"""Tests of modules that are executed at their first use."""

from __future__ import annotations

import importlib
import inspect
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType

import pytest

from raftctl import deferred_imports
from tests.support import wait_until

Write = Callable[[str], None]


@pytest.fixture
def write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Write]:
    """Yield a function that writes the deferred module ``late``. Each execution appends to ``early.executions``."""
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    monkeypatch.setattr(deferred_imports, "DEFERRED", {"late": ("double",), "missing": ()})
    monkeypatch.setattr(deferred_imports, "_used", set())
    (tmp_path / "early.py").write_text("executions = []")
    deferred_imports.install()

    def write(code: str) -> None:
        (tmp_path / "late.py").write_text(f"import early\nearly.executions.append(1)\n{code}")
        importlib.invalidate_caches()

    yield write
    for name in ("early", "late", "ordinary"):
        sys.modules.pop(name, None)


def executions() -> int:
    return len(importlib.import_module("early").executions)


def test_a_module_is_executed_once_at_its_first_use(write: Write) -> None:
    write("answer = 42")
    late = __import__("late")
    assert __import__("late") is late
    assert executions() == 0
    assert (late.answer, late.answer, hasattr(late, "question")) == (42, 42, False)
    assert executions() == 1
    assert type(__import__("late")) is ModuleType


def test_a_listed_function_executes_its_module_only_when_it_is_called(write: Write) -> None:
    write("def double(number, *, plus):\n    return 2 * number + plus")
    double = __import__("late", fromlist=["double"]).double
    assert executions() == 0
    assert (double(20, plus=2), double(1, plus=0), executions()) == (42, 2, 1)


def test_a_listed_function_that_does_not_exist_is_an_error(write: Write) -> None:
    write("")
    with pytest.raises(AttributeError, match="module 'late' has no attribute 'double'"):
        __import__("late").double()


def test_a_missing_module_fails_at_its_import(write: Write) -> None:
    with pytest.raises(ModuleNotFoundError):
        __import__("missing")


def test_a_module_that_fails_raises_its_error_at_each_use(write: Write) -> None:
    """For example, ``lzma`` fails like this on a Python that was built without it."""
    write("import missing")
    late = __import__("late")
    for _ in range(2):
        with pytest.raises(ModuleNotFoundError, match="missing"):
            _ = late.answer


def test_a_module_can_look_at_itself_while_it_is_executed(write: Write) -> None:
    write("import late\nanswer = getattr(late, 'answer', 42)")
    assert (__import__("late").answer, executions()) == (42, 1)


def waits_for_an_import(thread: threading.Thread) -> bool:
    frame = sys._current_frames().get(thread.ident or 0)
    return frame is not None and frame.f_code.co_qualname == "_ModuleLock.acquire"


def test_other_threads_do_not_see_a_half_executed_module(write: Write) -> None:
    write("answer = 'half'\nearly.halfway()\nanswer = 'complete'")
    late, seen = __import__("late"), []
    other = threading.Thread(target=lambda: seen.append(late.answer))

    def halfway() -> None:
        other.start()
        wait_until(lambda: bool(seen) or waits_for_an_import(other), 30, "the other thread")

    vars(importlib.import_module("early"))["halfway"] = halfway
    assert late.answer == "complete"
    other.join(30)
    assert (seen, executions()) == (["complete"], 1)


def test_two_threads_whose_modules_need_each_other_do_not_hang(write: Write, tmp_path: Path) -> None:
    (tmp_path / "ordinary.py").write_text("import early, late\nearly.halfway()\nhasattr(late, 'answer')")
    write("import ordinary\nanswer = 42")
    late, seen = __import__("late"), []
    other = threading.Thread(target=lambda: seen.append(late.answer), daemon=True)

    def halfway() -> None:
        other.start()
        wait_until(lambda: waits_for_an_import(other), 30, "the other thread")

    vars(importlib.import_module("early"))["halfway"] = halfway
    __import__("ordinary")
    other.join(30)
    assert (seen, executions()) == ([42], 1)


def test_an_assignment_changes_the_real_module(write: Write) -> None:
    write("answer = 41\ndef ask():\n    return answer")
    late = __import__("late")
    late.answer = 42  # type: ignore[attr-defined]  # mypy does not know this module
    assert late.ask() == 42


def test_all_deferred_modules_exist_and_have_their_functions() -> None:
    code = """if True:
        import importlib
        from raftctl import deferred_imports
        deferred_imports.install()
        for name, functions in deferred_imports.DEFERRED.items():
            assert not hasattr(importlib.import_module(name), "no_such_name")
            module = importlib.import_module(name)
            assert type(module) is type(importlib), name
            for function in functions:
                assert getattr(module, function).__name__ == function, (name, function)
    """
    subprocess.run([sys.executable, "-W", "error", "-c", code], check=True, timeout=100)


def test_a_known_value_does_not_execute_its_module(write: Write, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deferred_imports, "KNOWN", {"late": {"answer": 42}})
    write("answer = 42")
    assert (__import__("late", fromlist=["answer"]).answer, executions()) == (42, 0)


def test_the_known_values_are_those_of_the_real_modules() -> None:
    for name, values in deferred_imports.KNOWN.items():
        assert name in deferred_imports.DEFERRED
        for attribute, known in values.items():
            real = getattr(importlib.import_module(name), attribute)
            if inspect.isfunction(known):
                assert known() == real(), attribute
            elif attribute != "TypeIs":  # see the comment in `KNOWN`
                assert known == real, attribute
