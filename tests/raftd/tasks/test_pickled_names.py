"""Moved functions and classes keep the module names that other versions have in their pickles."""

import pickle
import subprocess
import sys
from importlib import import_module

import pytest

from raftd.calls.pickling.pickles import dump_result
from raftd.tasks.pickled_names import ALIASES
from tests.support import ROOT

LOAD_IN_NEW_PROCESS = r"""
import pickle, sys

assert pickle.loads(b"craftd.tasks.coroutines\ninvoke\n.")(abs, -1) == 1
assert not hasattr(sys.modules["raftd.tasks.main_program"], "unknown")
assert "cloudpickle" not in sys.modules
"""


@pytest.mark.parametrize("alias", ALIASES)
def test_names_pickle_by_reference_to_their_alias(alias: str) -> None:
    for value in (
        getattr(import_module(module), name) for module, names in ALIASES[alias].items() for name in names
    ):
        data = dump_result(value)
        assert alias.encode() in data
        assert pickle.loads(data) is value


def test_aliases_load_their_modules_on_demand() -> None:
    subprocess.run([sys.executable, "-c", LOAD_IN_NEW_PROCESS], cwd=ROOT, check=True)
