"""Introspection of the client's main program."""

from __future__ import annotations

import os
import subprocess
import sys
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest

from raftctl.client.program.main_program import MainTracker


@pytest.fixture
def variables(monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """The globals of an empty main program."""
    module = ModuleType("__main__")
    monkeypatch.setitem(sys.modules, "__main__", module)
    monkeypatch.setattr(sys, "argv", ["program.py", "caf\udce9"])
    return vars(module)


def define(variables: dict[str, Any], code: str) -> None:
    exec(code, variables)


def test_new_names_are_noticed_and_functions_that_replace_others(variables: dict[str, Any]) -> None:
    main = MainTracker()
    define(variables, "RATE = 3\ndef helper(): return RATE")
    first = main.refresh()
    assert first.definitions.keys() == {"RATE", "helper"}
    assert first.argv == (b"program.py", b"caf\xe9")
    assert main.refresh() is first
    define(variables, "def helper(): return 5\n_i2 = ''")  # IPython adds such a name for each cell
    second = main.refresh()
    assert second.definitions["helper"] != first.definitions["helper"]
    assert second.definitions["RATE"] == first.definitions["RATE"]


def test_only_small_values_are_sent_and_no_names_of_a_notebook(variables: dict[str, Any]) -> None:
    class Odd:
        def __reduce__(self) -> str:
            raise SystemExit

    shell = SimpleNamespace(user_ns_hidden={"get_ipython": None, "_i1": "RATE = 3"})
    variables.update(get_ipython=lambda: shell, _i1="RATE = 3")
    variables.update(RATE=3, table=[0.5] * 100_000, text="x" * 1_000_000, odd=Odd())
    variables["nested"] = {"rows": [[0] * 1000 for _ in range(1000)]}
    with open(__file__) as variables["file"]:  # cloudpickle would send its content
        assert MainTracker().refresh().definitions.keys() == {"RATE"}


SHOW = "import sys; print(sys.flags, sys.warnoptions, sys._xoptions.get('own'))"
DESCRIBE = f"""{SHOW}
from raftctl.client.program.main_program import MAIN_TRACKER
found = MAIN_TRACKER.refresh()
print(*found.options, sep=chr(0)); print(found.hash_seed)"""


@pytest.mark.parametrize(
    ("options", "variables", "hash_seed"),
    [
        ("", {"PYTHONHASHSEED": "7"}, "7"),
        ("-O -b -Xutf8=0 -Xown=a=b", {"PYTHONHASHSEED": "random"}, ""),
        ("-OO -bb -Werror -Wignore::UserWarning -Xdev -Xfaulthandler", {}, ""),
        ("", {"PYTHONOPTIMIZE": "1", "PYTHONWARNINGS": "ignore", "PYTHONINTMAXSTRDIGITS": "900"}, ""),
    ],
)
def test_the_options_of_the_interpreter_give_the_same_flags(
    options: str, variables: dict[str, str], hash_seed: str
) -> None:
    path = os.pathsep.join(sys.path)
    command = [sys.executable, *options.split(), "-c", DESCRIBE]
    env = {"PYTHONPATH": path, "LANG": "C.UTF-8"}
    shown, found, seed = subprocess.run(
        command, env=env | variables, stdout=subprocess.PIPE, text=True, check=True
    ).stdout.splitlines()
    assert seed == hash_seed
    repeated = [sys.executable, *filter(None, found.split("\0")), "-c", SHOW]
    again = subprocess.run(repeated, env=env, stdout=subprocess.PIPE, text=True, check=True).stdout
    assert again == f"{shown}\n"
