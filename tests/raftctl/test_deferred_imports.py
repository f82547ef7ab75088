"""Tests of modules that are executed at their first use."""

from __future__ import annotations

import importlib
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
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
    (tmp_path / "early.py").write_text("executions = []")
    deferred_imports.install()

    def write(code: str) -> None:
        (tmp_path / "late.py").write_text(f"import early\nearly.executions.append(1)\n{code}")
        importlib.invalidate_caches()

    yield write
    for name in ("early", "late"):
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
    assert type(late) is ModuleType


def test_a_listed_function_executes_its_module_only_when_it_is_called(write: Write) -> None:
    write("def double(number, *, plus):\n    return 2 * number + plus")
    double = __import__("late", fromlist=["double"]).double
    assert executions() == 0
    assert (double(20, plus=2), double(1, plus=0), executions()) == (42, 2, 1)


def test_a_listed_function_that_does_not_exist_is_an_error(write: Write) -> None:
    write("")
    with pytest.raises(AttributeError, match="module 'late' has no function 'double'"):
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


def test_other_threads_do_not_see_a_half_executed_module(write: Write) -> None:
    write("answer = 'half'\nearly.halfway()\nanswer = 'complete'")
    late, asking = __import__("late"), threading.Event()

    def ask() -> object:
        asking.set()
        return late.answer

    def is_waiting() -> bool:
        files = [frame.f_code.co_filename for frame in sys._current_frames().values()]
        return asking.is_set() and deferred_imports.__file__ in files

    with ThreadPoolExecutor(1) as other:
        answers = []

        def halfway() -> None:
            answers.append(other.submit(ask))
            wait_until(lambda: answers[0].done() or is_waiting(), 30, "the other thread")

        vars(importlib.import_module("early"))["halfway"] = halfway
        assert (late.answer, answers[0].result(), executions()) == ("complete", "complete", 1)


def test_reload_executes_a_module(write: Write) -> None:
    write("answer = 42")
    late = __import__("late")
    assert (late.answer, importlib.reload(late).answer, executions()) == (42, 42, 2)


def test_all_deferred_modules_exist_and_have_their_functions() -> None:
    code = """if True:
        import importlib
        from raftctl import deferred_imports
        deferred_imports.install()
        for name, functions in deferred_imports.DEFERRED.items():
            module = importlib.import_module(name)
            assert not hasattr(module, "no_such_name") and type(module) is type(importlib), name
            for function in functions:
                assert getattr(module, function).__name__ == function, (name, function)
    """
    subprocess.run([sys.executable, "-W", "error", "-c", code], check=True, timeout=100)
