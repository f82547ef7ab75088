"""What a snapshot contains, and when it changes. ``tests/e2e/differential`` runs the calls."""

from __future__ import annotations

import pickle
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest

from raftctl.calls.capture.call_env import CallEnvPacker
from raftctl.calls.capture.setup import InterpreterSetup
from raftctl.calls.serialization.parts import pickle_call
from raftctl.calls.serialization.pickling import References
from raftctl.client.environment.runtime_env import PackedEnv
from raftd.spec.task_variables import GLOBALS_VARIABLE, RELOADS_VARIABLE


class Program:
    """An empty main file with an open executor."""

    def __init__(self, main: ModuleType) -> None:
        self.variables = vars(main)
        self.setup = InterpreterSetup("fork")
        self._packer = CallEnvPacker(Path(), "test").for_executor(self.setup)

    def call(self, statements: str, function: str = "f") -> PackedEnv:
        """Run statements in the main file, and return the environment for a call."""
        exec(statements, self.variables)
        references: References = {}
        pickle_call(eval(function, self.variables), (), {}, references)
        return self._packer.pack(references)

    def list_sent(self) -> set[str]:
        snapshot = self.setup.program[0].snapshot
        assert snapshot is not None
        return {record.place[1] for record in snapshot.records}


@pytest.fixture
def program(monkeypatch: pytest.MonkeyPatch) -> Program:
    monkeypatch.setitem(sys.modules, "__main__", ModuleType("__main__"))
    return Program(sys.modules["__main__"])


@pytest.fixture
def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    (tmp_path / "variables_config.py").write_text("USED = UNUSED = 1\nstats = {}\ndef read(): return USED")
    monkeypatch.syspath_prepend(tmp_path)
    yield __import__("variables_config")
    del sys.modules["variables_config"]


def test_unnamed_variables_travel_only_if_they_are_small(program: Program) -> None:
    class ExitsWhenPickled:
        def __reduce__(self) -> str:
            raise SystemExit

    # IPython lists the globals that it injected in user_ns_hidden.
    shell = SimpleNamespace(user_ns_hidden={"get_ipython": None, "_i1": "RATE = 3"})
    program.variables.update(get_ipython=lambda: shell, _i1="RATE = 3", unpicklable=ExitsWhenPickled())
    with open(__file__) as program.variables["file"]:  # cloudpickle would send its content
        env = program.call("RATE, numbers, text = 3, [0.5] * 100_000, 'x' * 1_000_000", "abs")
    assert program.list_sent() == {"RATE"}
    assert len(env.blobs) == 1


def test_named_large_variable_is_encrypted_and_uploaded_once(program: Program) -> None:
    first = program.call("TABLE, K = b'secret' * 100_000, 1\ndef f(): return TABLE, K")
    assert max(map(len, first.blobs.values())) >= 600_000
    assert not any(b"secret" in blob for blob in first.blobs.values())
    assert program.call("K = 2").blobs == first.blobs


def test_small_change_travels_encrypted_in_the_task(program: Program) -> None:
    first = program.call("K = 1\ndef f(): return K")
    assert program.call("K = 1") is first
    second = program.call("K = 'secret'")
    assert (second.files, second.epoch) == (first.files, first.epoch + 1)
    assert pickle.dumps("secret")[-9:].decode("latin-1") not in second.env[GLOBALS_VARIABLE]
    assert program.call("K = bytes(10_000)").files != first.files


@pytest.mark.parametrize(
    ("change", "starts_over"),
    [
        ("TABLE[0].append(1)", True),
        ("def g(): return 2", True),
        ("Base.rate = 2", True),
        ("unnamed = 2", False),
        ("new_name = 1", False),
        ("row = new_name = None", False),
        ("TABLE = [[], bytes(100_000)]", False),
    ],
)
def test_only_a_change_to_what_calls_have_named_starts_over(
    program: Program, change: str, starts_over: bool
) -> None:
    source = (
        "class Base: rate = 1\nclass C(Base): pass\nTABLE = [[], bytes(100_000)]\nrow, unnamed = TABLE[0], 1"
    )
    first = program.call(f"{source}\ndef g(): return TABLE, C\ndef f(): return g()")
    assert (program.call(change).epoch != first.epoch) == starts_over


@pytest.mark.usefixtures("config")
def test_open_executor_checks_an_unnamed_import_only_after_a_new_name(program: Program) -> None:
    first = program.call("from variables_config import stats\nK = 0\ndef f(): return K")
    assert program.call("stats['done'] = K = 1").env.get(RELOADS_VARIABLE) == first.env.get(RELOADS_VARIABLE)
    assert program.call("new_name = 1").env.get(RELOADS_VARIABLE) != first.env.get(RELOADS_VARIABLE)


def test_only_module_variables_that_calls_can_reach_are_compared(program: Program, config: Any) -> None:
    def list_compared(source: str) -> set[str]:
        program.call(f"import variables_config as config\n{source}")
        return set(program.setup.program[1][config.__name__])

    assert list_compared("def f(): pass") == set()
    assert list_compared("STEPS = {1: config.read}\ndef f(): return STEPS[1]()") == {"USED"}
    assert list_compared("def f(name): return getattr(config, name)") == {"USED", "UNUSED", "stats"}
