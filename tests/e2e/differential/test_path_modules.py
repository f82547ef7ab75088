"""Functions from modules that were loaded by path behave as in a local call.

`CALLER` runs each program twice and compares the output. ``call(function, *args)`` is a plain call in one run, and goes
through a ``RaftExecutor`` in the other. ``write(name, source)`` creates ``name.py``. The directory ``elsewhere`` is not
on ``sys.path``, and each module has its own ``VALUE``, which shows whether the node loaded the right file.
"""

from dataclasses import replace
from pathlib import Path

import pytest

from tests.e2e.differential.function_calls import CALLER
from tests.support.process_cluster import ProcessCluster
from tests.support.sdk_programs import remote_environment

HELPERS = '''
import importlib.machinery, importlib.util

os.makedirs("elsewhere/package")
SOURCE = """
VALUE = {}
class Failure(Exception): pass
class Item:
    def value(self): return VALUE
def create(): return Item(), VALUE
def fail(): raise Failure
"""

def load(name, file, source, register=True):
    """Write a file and load it as module `name`. With `register`, also add it to sys.modules."""
    pathlib.Path(file).write_text(source)
    loader = importlib.machinery.SourceFileLoader(name, os.path.abspath(file))
    module = importlib.util.module_from_spec(importlib.util.spec_from_loader(name, loader))
    if register:
        sys.modules[name] = module
    loader.exec_module(module)
    return module

def check(module):
    """Print whether the module's classes, methods and exceptions keep their identity across a call."""
    method = module.Item.value
    item, value = call(module.create)
    print(value, type(item) is module.Item, module.Item.value is method)
    print(call(lambda item: (isinstance(item, module.Item), module.VALUE), item))
    try:
        call(module.fail)
    except module.Failure:
        print("caught")
'''

PROGRAMS = {
    "registered": """
# A plain module, a file without .py, a module without a parent package, and one whose parent has no file.
check(load("plugin", "elsewhere/a.py", SOURCE.format(1)))
check(load("script", "elsewhere/script", SOURCE.format(2)))
check(load("no.parent", "elsewhere/b.py", SOURCE.format(3)))
sys.modules["stub"] = type(sys)("stub")
check(load("stub.child", "elsewhere/c.py", SOURCE.format(4)))
""",
    "unregistered": """
check(load("plugin", "elsewhere/a.py", SOURCE.format(1), register=False))
check(load("os", "elsewhere/b.py", SOURCE.format(2), register=False))
""",
    "name of another file": """
# Importable decoys: one has the loaded module's name, and the other has its file name.
write("plugin", SOURCE.format(0))
write("v1", SOURCE.format(9))
for number in range(1, 3):
    check(load("plugin", f"elsewhere/v{number}.py", SOURCE.format(number)))
check(importlib.import_module("v1"))
""",
    "package": """
write("elsewhere/package/eager", SOURCE.format(1))
write("elsewhere/package/lazy", "VALUE = 2")
check(load("renamed", "elsewhere/package/__init__.py", "from . import eager").eager)
print(call(lambda: importlib.import_module("renamed.lazy").VALUE))
""",
    "restored search path": """
write("elsewhere/plugin", "import sibling" + SOURCE.format("sibling.N"))
write("elsewhere/sibling", "N = 1")
sys.path.append("elsewhere")
import plugin

sys.path.pop()
check(plugin)
""",
    "pytest": """
# In this import mode, pytest loads test modules by path. The test reaches `check` through `sys`.
import pytest
write("elsewhere/test_a", SOURCE.format(1) + "def test(): import sys; sys.check(sys.modules[__name__])")
sys.check = check
os.environ["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
os.chdir("elsewhere")
sys.exit(pytest.main(["--import-mode=importlib", "-sqq", "-pno:cacheprovider", "--rootdir=."]))
""",
}


@pytest.mark.parametrize("name", PROGRAMS)
def test_module_loaded_by_path_on_local_cluster(cluster: ProcessCluster, name: str) -> None:
    CALLER.assert_same(cluster, HELPERS + PROGRAMS[name])


@pytest.mark.parametrize("name", ["name of another file", "package", "pytest"])
def test_module_loaded_by_path_on_remote_cluster(cluster: ProcessCluster, tmp_path: Path, name: str) -> None:
    # The caller has only a join file, as on another machine.
    variables = map("=".join, remote_environment(cluster, tmp_path).items())
    caller = replace(CALLER, command=("env", "-i", *variables, *CALLER.command))
    caller.assert_same(cluster, HELPERS + PROGRAMS[name])
