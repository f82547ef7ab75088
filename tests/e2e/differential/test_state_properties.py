"""Three properties of the state that calls see, for every class shape and every mirrored setting.

Each test generates one program with all cases. Its calls share a process, and it prints the cases that fail.
"""

from collections.abc import Iterable, Iterator
from itertools import product
from pathlib import Path
from textwrap import indent
from typing import NamedTuple

import pytest

from raftd.calls.state import library_settings
from raftd.environment.runtime_env import MainProgram
from tests.e2e.differential.start_methods import CLUSTER, run_program
from tests.support.process_cluster import ProcessCluster

# In these templates, `@@` becomes a number that is unique to the shape.
HEADERS = {
    "plain": "class C@@:",
    "subclass": "class C@@(Base):",
    "abstract": "class C@@(metaclass=abc.ABCMeta):",
    "dataclass": "@dataclasses.dataclass\nclass C@@:",
}
BODIES = {
    "empty": "pass",
    "special method": "def __bool__(self): return False",
    "attribute": "rate = 1",
    "method": "def run(self): pass",
    "slots": "__slots__ = ('memo',)",
    "constructor": "def __init__(self): self.rate = 1",
    "cached property": "@functools.cached_property\ndef memo(self): return None",
}

PRELUDE = """
import abc, dataclasses, decimal, enum, logging, raftctl, resource, warnings
warnings.simplefilter("ignore")
class Base: pass
def remember(owner, value, name="memo"):
    if getattr(owner, name, None) is None: setattr(owner, name, value)
    return getattr(owner, name)
def check(case, actual, expected):
    if actual != expected: print(f"{case}: {actual} != {expected}")
CASES = {}
"""


def iter_shapes() -> Iterator[tuple[str, str]]:
    """Yield each shape's name, and the code that defines its instance ``x@@``."""
    for header, body in product(HEADERS, BODIES):
        source = f"{HEADERS[header]}\n{indent(BODIES[body], ' ')}\n"
        yield f"{header}, {body}", f"{source}x@@ = C@@()"
        yield f"nested, {header}, {body}", f"class Outer@@:\n{indent(source, ' ')}x@@ = Outer@@.C@@()"
        yield f"local, {header}, {body}", f"def make@@():\n{indent(source, ' ')} return C@@()\nx@@ = make@@()"


def define_cases(shapes: Iterable[tuple[str, str]], functions: str) -> str:
    """Return code that fills ``CASES`` with the ``case@@`` that `functions` defines for each shape."""
    return "".join(
        f"{source}\n{functions}\nCASES[{name!r}] = lambda: case@@\n".replace("@@", str(number))
        for number, (name, source) in enumerate(shapes)
    )


def assert_passes(cluster: ProcessCluster, directory: Path, source: str, **files: str) -> None:
    files = {f"site-packages/{name}.py": text for name, text in files.items()}
    failures = run_program(directory, {"main.py": PRELUDE + source, **files}, CLUSTER, cluster.environment)
    assert not failures, failures


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_arguments_are_copies(one_slot_cluster: ProcessCluster, tmp_path: Path, method: str) -> None:
    functions = """
def change@@(argument, value): return remember(argument, value), getattr(x@@, "memo", None)
case@@ = x@@, change@@
"""
    main = f"""
def main(pool):
    from raftd.calls.pickling.pickles import is_stateless
    for case, get in CASES.items():
        x, change = get()
        check(case, [pool.submit(remember, x, value).result() for value in "ab"], ["a", "b"])
        check(case, list(pool.map(remember, [x] * 40, range(40))), list(range(40)))
        if {method == "spawn"} or not is_stateless(x):  # a sentinel is the global itself
            expected = [("a", None), ("b", None)]
            check(case, [pool.submit(change, x, value).result() for value in "ab"], expected)
            check(case, list(pool.map(change, [x, x], "ab")), expected)
if __name__ == "__main__":
    with Pool(mp_context=multiprocessing.get_context({method!r})) as pool: main(pool)
"""
    assert_passes(one_slot_cluster, tmp_path, define_cases(iter_shapes(), functions) + main)


OTHER_OWNERS = {
    "enum member": "class C@@(enum.Enum): A = 1\nx@@ = C@@.A",
    "nested enum member": "class Outer@@:\n class C(enum.Enum): A = 1\nx@@ = Outer@@.C.A",
    "function": "def x@@(): pass",
    "cached function": "@functools.cache\ndef x@@(): pass",
    "callable": "class C@@:\n def __call__(self): pass\nx@@ = C@@()",
}


@pytest.mark.parametrize("access", ["x@@", "sys.modules['__main__'].x@@"], ids=["carried", "definition"])
def test_new_epoch_equals_new_process(one_slot_cluster: ProcessCluster, tmp_path: Path, access: str) -> None:
    functions = f"""
def case@@():
    x = {access}
    names = ("added", "__private", "__special__") if type(x).__module__ == "__main__" else ()
    return remember(x, SETTING), [remember(type(x), SETTING, name) for name in names]
"""
    main = """
def run_all(submit): return {case: submit(get()) for case, get in CASES.items()}
def main(client):
    global SETTING
    pid = client.call(os.getpid).result()
    for SETTING in "abc":
        with Pool() as pool: expected = run_all(pool.submit)
        for case, future in run_all(client.call).items(): check(case, future.result(), expected[case].result())
    assert client.call(os.getpid).result() == pid
with raftctl.Client() as client: main(client)
"""
    cases = define_cases([*iter_shapes(), *OTHER_OWNERS.items()], functions)
    assert_passes(one_slot_cluster, tmp_path, cases + main)


class Setting(NamedTuple):
    """An expression that reads a setting, a statement that sets it to ``v``, and a value other than its default."""

    read: str
    write: str
    value: str


def attribute(path: str, value: str) -> Setting:
    return Setting(path, f"{path} = v", value)


SETTINGS = {
    "argv": attribute("sys.argv", "['other']"),
    "recursion_limit": Setting("sys.getrecursionlimit()", "sys.setrecursionlimit(v)", "2000"),
    "decimal_context": attribute("decimal.getcontext().prec", "3"),
    "decimal traps": attribute("decimal.getcontext().traps[decimal.Inexact]", "True"),
    "authkey": Setting(
        "bytes(multiprocessing.current_process().authkey)",
        "multiprocessing.current_process().authkey = v",
        "b'key'",
    ),
    "forwarding": Setting("logging.getLogger('app').level", "logging.getLogger('app').setLevel(v)", "10"),
    "root log level": Setting("logging.root.level", "logging.root.setLevel(v)", "40"),
    "directory": Setting("os.getcwd()", "os.chdir(v)", "'/'"),
    "variable": Setting(
        "os.getenv('MODE')", "os.environ.update(MODE=v) if v else os.environ.pop('MODE')", "'a'"
    ),
    "umask": Setting("(mask := os.umask(0), os.umask(mask))[0]", "os.umask(v)", "0o067"),
    "resource limit": Setting(
        "resource.getrlimit(resource.RLIMIT_NOFILE)",
        "resource.setrlimit(resource.RLIMIT_NOFILE, v)",
        "500, resource.getrlimit(resource.RLIMIT_NOFILE)[1]",
    ),
    **{
        name: Setting(
            f"library_settings._SETTINGS[{name!r}].read({setting.module})",
            f"library_settings._SETTINGS[{name!r}].apply({setting.module}, v)",
            "'other'",
        )
        for name, setting in library_settings._SETTINGS.items()
    },
}

FAKE_LIBRARIES = {
    "jax": f"""
        config = type("Config", (), {{"update": lambda *args: setattr(*args)}})()
        vars(config).update({ {name: setting.default for name, setting in library_settings._SETTINGS.items()} })
        """,
    "mpmath": "class mp: prec = 53",
    "torch": """
        float32, other, _history = "float32", "other", ["float32"]
        set_default_dtype, get_default_dtype = _history.append, lambda: _history[-1]
        """,
}


def test_every_mirrored_setting_has_a_case() -> None:
    constant = {"file", "module", "options", "hash_seed", "executable", "virtual_env", "extensions", "setup"}
    state = {"definitions", "stamps", "module_objects", "checksums", "library_settings"}
    assert set(MainProgram.__struct_fields__) - constant - state <= SETTINGS.keys()


def test_setting_and_resetting_leaves_no_trace(one_slot_cluster: ProcessCluster, tmp_path: Path) -> None:
    imports = "import jax, mpmath, multiprocessing.managers, torch\n"
    imports += "from raftd.calls.state import library_settings\n"
    settings = [
        (name, f"def read@@(): return {read}\ndef write@@(v): {write}\nvalue@@ = {value}")
        for name, (read, write, value) in SETTINGS.items()
    ]
    class_attribute = """
def read@@(): return getattr(x@@, "extra", None)
def write@@(v): setattr(type(x@@), "extra", v) if v else delattr(type(x@@), "extra")
value@@ = 1"""
    settings += [(name, source + class_attribute) for name, source in iter_shapes() if "local" not in name]
    main = """
def main(client):
    for case, get in CASES.items():
        read, write, value = get()
        for expected in [value, read()] * 2:
            write(expected)
            check(case, client.call(read).result(), expected)
with raftctl.Client() as client: main(client)
"""
    cases = define_cases(settings, "case@@ = read@@, write@@, value@@")
    assert_passes(one_slot_cluster, tmp_path, imports + cases + main, **FAKE_LIBRARIES)
