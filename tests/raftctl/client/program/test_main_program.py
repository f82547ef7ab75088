"""`MainTracker` captures what calls need from the main program: small globals, argv and interpreter options."""

from __future__ import annotations

import os
import subprocess
import sys
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest

from raftctl.client.program.main_program import MainTracker


@pytest.fixture
def main_globals(monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """The globals of an empty main program."""
    module = ModuleType("__main__")
    monkeypatch.setitem(sys.modules, "__main__", module)
    return vars(module)


def define(main_globals: dict[str, Any], code: str) -> None:
    exec(code, main_globals)


def test_refresh_detects_new_and_redefined_globals(main_globals: dict[str, Any]) -> None:
    tracker = MainTracker()
    define(main_globals, "RATE = 3")
    define(main_globals, "def helper(): return RATE")
    first = tracker.refresh()
    assert first.definitions.keys() == {"RATE", "helper"}
    assert tracker.refresh() is first  # cached while nothing changes

    define(main_globals, "def helper(): return 5")
    define(main_globals, "_i2 = ''")  # IPython adds such a name for each cell
    second = tracker.refresh()
    assert second.definitions["helper"] != first.definitions["helper"]
    assert second.definitions["RATE"] == first.definitions["RATE"]


@pytest.mark.usefixtures("main_globals")
def test_argv_keeps_bytes_that_are_not_utf8(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["program.py", "caf\udce9"])
    assert MainTracker().refresh().argv == (b"program.py", b"caf\xe9")


def test_large_unpicklable_and_ipython_globals_are_skipped(main_globals: dict[str, Any]) -> None:
    class ExitsWhenPickled:
        def __reduce__(self) -> str:
            raise SystemExit

    # IPython lists the globals that it injected in user_ns_hidden.
    shell = SimpleNamespace(user_ns_hidden={"get_ipython": None, "_i1": "RATE = 3"})
    main_globals.update(get_ipython=lambda: shell, _i1="RATE = 3")

    main_globals["RATE"] = 3
    main_globals["large_list"] = [0.5] * 100_000
    main_globals["large_text"] = "x" * 1_000_000
    main_globals["large_nested"] = {"rows": [[0] * 1000 for _ in range(1000)]}
    main_globals["unpicklable"] = ExitsWhenPickled()
    with open(__file__) as file:
        main_globals["file"] = file  # cloudpickle would send its content
        assert MainTracker().refresh().definitions.keys() == {"RATE"}


PRINT_FLAGS = """
import sys
print(sys.flags, sys.warnoptions, sys._xoptions.get("custom"))
"""
PRINT_CAPTURED_OPTIONS = f"""{PRINT_FLAGS}
from raftctl.client.program.main_program import MAIN_TRACKER
program = MAIN_TRACKER.refresh()
print(*program.options, sep=chr(0))
print(program.hash_seed)"""


@pytest.mark.ci
@pytest.mark.parametrize(
    ("options", "extra_env", "hash_seed"),
    [
        pytest.param("", {"PYTHONHASHSEED": "7"}, "7", id="fixed hash seed"),
        pytest.param("-O -b -Xutf8=0 -Xcustom=a=b", {"PYTHONHASHSEED": "random"}, "", id="random hash seed"),
        pytest.param(
            "-OO -bb -Werror -Wignore::UserWarning -Xdev -Xfaulthandler", {}, "", id="repeated options"
        ),
        pytest.param(
            "",
            {"PYTHONOPTIMIZE": "1", "PYTHONWARNINGS": "ignore", "PYTHONINTMAXSTRDIGITS": "900"},
            "",
            id="environment variables",
        ),
    ],
)
def test_captured_options_reproduce_interpreter_flags(
    options: str, extra_env: dict[str, str], hash_seed: str
) -> None:
    path = os.pathsep.join(sys.path)
    command = [sys.executable, *options.split(), "-c", PRINT_CAPTURED_OPTIONS]
    env = {"PYTHONPATH": path, "LANG": "C.UTF-8"}
    output = subprocess.check_output(command, env=env | extra_env, text=True)
    flags, captured_options, seed = output.splitlines()
    assert seed == hash_seed

    # The captured options alone give a new interpreter the same flags.
    command = [sys.executable, *filter(None, captured_options.split("\0")), "-c", PRINT_FLAGS]
    assert subprocess.check_output(command, env=env, text=True) == f"{flags}\n"
