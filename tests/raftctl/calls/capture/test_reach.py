"""Which variables of the user's modules a call can read. A pool breaks if one of those differs."""

import sys
from types import ModuleType

import pytest

from raftctl.calls.capture.reach import Reach

CONFIG = """
count = 0
OPTIONS = {}
def read(): return count
def parse(text): return {"count": text.count("a")}
def reset():
    global count
    count = 0
def look_up(name): return globals()[name]
"""

WORK = """
import importlib, sys
from app_config import OPTIONS, look_up, parse, read, reset
import app_config as config
def get_count(source): return source.count
def get_attribute(source, name): return getattr(source, name)
"""


def list_reached(monkeypatch: pytest.MonkeyPatch, body: str) -> set[tuple[str, str]]:
    sources = {"app_config": CONFIG, "app_work": f"{WORK}def call(argument): {body}"}
    for name, source in sources.items():
        monkeypatch.setitem(sys.modules, name, ModuleType(name))
        exec(source, vars(sys.modules[name]))
    reach, function = Reach(), sys.modules["app_work"].call
    reach.add({id(function): function}, sources)
    return reach.places


@pytest.mark.parametrize(
    "body",
    [
        "read()",
        "config.count",
        "get_count(config)",
        "get_attribute(config, 'count')",
        "getattr(config, argument)",
        "look_up(argument)",
        "from app_config import count",
        "importlib.import_module(argument).count",
        "sys.modules[argument].read()",
    ],
)
def test_call_reaches_a_variable(monkeypatch: pytest.MonkeyPatch, body: str) -> None:
    assert ("app_config", "count") in list_reached(monkeypatch, body)


def test_imported_object_is_reached_in_its_home(monkeypatch: pytest.MonkeyPatch) -> None:
    assert ("app_config", "OPTIONS") in list_reached(monkeypatch, "OPTIONS")


@pytest.mark.parametrize(
    "body",
    ["argument.count('a')", "parse(argument)", "config.OPTIONS['count']", "reset()", "argument.eval()"],
)
def test_namesake_does_not_reach_a_variable(monkeypatch: pytest.MonkeyPatch, body: str) -> None:
    assert ("app_config", "count") not in list_reached(monkeypatch, body)
