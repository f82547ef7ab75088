"""Compares a local function call with the same call on a cluster."""

from tests.e2e.differential.compare import PYTHON, ReferenceTool

_COMMON = """
import dataclasses, enum, importlib, os, pathlib, sys
sys.dont_write_bytecode = True  # Python would miss a second edit within a second
def write(name, text):
    pathlib.Path(name + ".py").write_text(text)
    importlib.invalidate_caches()
"""
CALLER = ReferenceTool(
    PYTHON,
    reference_prelude=_COMMON + "def call(function, *args): return function(*args)",
    cluster_prelude=_COMMON
    + "import raftctl; executor = raftctl.RaftExecutor()\n"
    + "def call(function, *args): return executor.submit(function, *args).result()",
)

NON_ASCII_PROGRAM = r"""
os.mkdir("\xf6")
os.chdir("\xf6")
os.environ["WORD"] = "\xfc"
file = pathlib.Path("\xe4")
file.write_text("\xdf")
print(ascii(call(lambda: (file.read_text(), os.listdir(), os.environ["WORD"], sys.getfilesystemencoding()))))
"""
