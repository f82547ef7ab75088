"""An attribute of an importable module is that module's own object in every process, and gets the client's state.

Each program has top-level code, code under the main guard, and the output that it must print. It can import
``config``, ``services``, ``plugin`` and the installed module ``library``. See also ``test_object_cases.py``.
"""

import sys
import textwrap
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.e2e.differential.start_methods import CLUSTER, POOLS, run_program
from tests.support.process_cluster import ClusterFactory, ProcessCluster
from tests.support.sdk_programs import remote_environment

CONFIG = """
import os
from random import random
class Config:
    def __init__(self, lr=1.0): self.lr = lr
class Options: pass
cfg, options, UNSET = Config(), Options(), object()
options.debug = True
SETTINGS = {"db": {"url": None}, "debug": True}
WORDS = {str(number): number for number in range(20_000)}
ORIGIN = {"file": __file__, "host": os.environ.get("HOST", "node")}
def find(key): return UNSET
def rate(): return cfg.lr
def connect(): SETTINGS["db"]["url"] = WORDS["new"] = "set"
def origin(): return ORIGIN["host"], ORIGIN["file"] == __file__
def make_sampler(): return lambda: random()
"""

SERVICES = """
import os, tempfile
class Scratch:
    def __init__(self): self.path = tempfile.mkdtemp(dir=".")
    def __del__(self, remove=os.rmdir): remove(self.path)
class Database:
    instance = None
    def __new__(cls):
        cls.instance = cls.instance or super().__new__(cls)
        return cls.instance
    def __init__(self): self.is_open, self.queries = False, 0
class Attributes(dict):
    __getattr__ = dict.__getitem__
database, flags, RESOURCES, PLUGINS = Database(), Attributes(verbose=False), {}, []
def open_database(): database.is_open = True
def is_open(): return database.is_open
def is_verbose(): return flags.verbose
"""

PLUGIN = """
from services import PLUGINS
class Plugin: pass
PLUGINS.append(Plugin)
"""

LIBRARY = """
import threading
class Params(dict):  # like matplotlib.rcParams
    def __setitem__(self, key, value): super().__setitem__(key, float(value))
params = Params(dpi=100.0, width=1.0)

class Core:  # like loguru's
    def __init__(self): self.sinks, self.seen, self.lock = {}, {}, threading.Lock()
    def __getstate__(self): return {**vars(self), "lock": None}
    def __setstate__(self, state): vars(self).update(state, lock=threading.Lock())
class Logger:
    def __init__(self): self.core = Core()
    def add(self, path): self.core.sinks[path] = open(path, "a", buffering=1)
    def info(self, text):
        with self.core.lock:
            self.core.seen[text] = True
            for sink in self.core.sinks.values(): print(text, file=sink)
logger = Logger()

CLASSES = {}  # like Keras's
def register(cls): return CLASSES.setdefault(cls.__name__, cls)
def create(name):
    if name not in CLASSES: raise TypeError(f"Could not locate class {name!r}")
    return CLASSES[name]()
class Model:
    def __reduce__(self): return create, ("Layer",)
"""

_HELPERS = """
def call(function, *args, initializer=int):  # in a new process
    with Pool(initializer=initializer) as pool:
        return pool.submit(function, *args).result()
"""


class Program(NamedTuple):
    """`pools` are the start methods that print the same output. Without a guard, the main file is not imported."""

    top_level: str
    guarded: str
    output: str
    pools: tuple[str, ...] = POOLS
    guard: str = "__name__ == '__main__'"

    def run(self, directory: Path, executor: str, environment: dict[str, str]) -> str:
        guarded = textwrap.indent(textwrap.dedent(self.guarded), "    ")
        main = f"{_HELPERS}{textwrap.dedent(self.top_level)}\nif {self.guard}:\n{guarded}"
        files = {"main.py": main, "config.py": CONFIG, "services.py": SERVICES, "plugin.py": PLUGIN}
        files["site-packages/library.py"] = LIBRARY
        return run_program(directory, files, executor, environment)


PROGRAMS = {
    "Monte Carlo calls draw different numbers": Program(
        """
        from random import random
        def sample(_): return random()
        """,
        """
        with Pool() as pool:
            print(len({pool.submit(sample, 0).result() for _ in range(6)} | {*pool.map(sample, range(50))}))
        print(call(sample, 0) != call(sample, 0))
        """,
        "56\nTrue",
    ),
    "lambda from a module draws different numbers": Program(
        "import config", "print(len({call(config.make_sampler()) for _ in range(2)}))", "2", pools=()
    ),
    "generator within a partial draws different numbers": Program(
        """
        import operator, random
        SAMPLERS = [(functools.partial(operator.call, random.random),)]
        def sample(): return SAMPLERS[0][0]()
        """,
        "print(call(sample) != call(sample))",
        "True",
    ),
    "initializer changes an imported dict": Program(
        """
        import library
        from library import params
        params["width"] = 7
        def set_up(): params["dpi"] = 300
        def read(): return library.params
        """,
        "print(call(read, initializer=set_up))",
        "{'dpi': 300.0, 'width': 7.0}",
    ),
    "module's initializer changes small and large dicts": Program(
        """
        from config import SETTINGS, WORDS, connect
        def read(): return SETTINGS["db"]["url"], WORDS.get("new")
        """,
        "print(call(read, initializer=connect))",
        "('set', 'set')",
    ),
    "initializer's log sink is added again after logging in the client": Program(
        """
        from library import logger
        def set_up(): logger.add("log")
        def work(text): logger.info(text)
        def work_in_library(text): __import__("library").logger.info(text)
        """,
        """
        open("log", "w").close()
        with Pool(initializer=set_up) as pool:
            pool.submit(work_in_library, "first").result()
            logger.info("client")
            pool.submit(work, "second").result()
        print(open("log").read().split())
        """,
        "['first', 'second']",
    ),
    "sentinel keeps its identity": Program(
        """
        import config
        from config import UNSET
        def check(default=UNSET): return config.find(1) is UNSET, default is UNSET
        """,
        "print(call(check))",
        "(True, True)",
    ),
    "client changes an attribute at the top level": Program(
        """
        import config
        from config import cfg
        cfg.lr = 0.1
        def read(): return cfg.lr, config.rate()
        def import_and_read(): return __import__("config").rate()
        """,
        "print(call(read), call(config.rate), call(import_and_read))",
        "(0.1, 0.1) 0.1 0.1",
    ),
    "client deletes a key and an attribute": Program(
        """
        import config
        from config import SETTINGS, options
        del SETTINGS["debug"], options.debug
        def read(): return list(config.SETTINGS), vars(config.options)
        """,
        "print(call(read))",
        "(['db'], {})",
    ),
    "item stays part of its dict": Program(
        """
        from config import SETTINGS
        DB = SETTINGS["db"]
        def write():
            DB["url"] = "set"
            return SETTINGS["db"]["url"]
        """,
        "print(call(write))",
        "set",
    ),
    "definition is the module's object": Program(
        """
        import config
        from config import cfg
        def check(): return sys.modules["__main__"].cfg is config.cfg
        """,
        "print(call(check))",
        "True",
    ),
    "each new executor sees the current state": Program(
        """
        from config import cfg, rate
        def read(): return cfg.lr
        """,
        """
        pool = None
        for cfg.lr in 0.1, 0.2, 0.1:
            with Pool() as pool:
                print(pool.submit(rate).result(), end=" ")
                cfg.lr = 9
                pool.submit(read).result()
        """,
        "0.1 0.2 0.1",
        pools=("fork",),
    ),
    "client rebinds the attribute between calls": Program(
        """
        import config
        old = new = config.cfg
        def read(): return old.lr, new.lr, config.rate(), new is config.cfg
        """,
        """
        with Pool() as pool:
            for new in old, config.Config(2.0):
                config.cfg = new
                print(pool.submit(read).result())
        """,
        "(1.0, 1.0, 1.0, True)\n(1.0, 2.0, 2.0, True)",
        pools=(),
    ),
    "call that fails to load leaves no copy behind": Program(
        """
        import config
        from config import cfg
        class Unloadable:
            def __reduce__(self): return int, ("x",)
        def check(_, default=cfg): return cfg is default is config.cfg
        """,
        """
        with Pool() as pool:
            print(type(pool.submit(check, Unloadable()).exception()).__name__, pool.submit(check, 1).result())
        """,
        "ValueError True",
        pools=(),
    ),
    "module that only the client can import": Program(
        """
        with open("data.py", "w") as file:
            file.write("import os; os.remove('input'); TABLE = [1]")
        open("input", "w").close()
        from data import TABLE
        def read(): return TABLE
        """,
        "print(call(read))",
        "[1]",
        pools=("fork",),
        guard="True",
    ),
    "finalizer does not run on a copy that no call needs": Program(
        "from services import RESOURCES, Scratch, is_open",
        """
        RESOURCES["scratch"] = Scratch()
        with Pool() as pool:
            pool.submit(is_open).result()
            RESOURCES["version"] = new_variable = 2
            pool.submit(is_open).result()
        with Pool() as pool:
            RESOURCES["scratch"].version = 3
            pool.submit(is_open).result()
        print(os.path.isdir(RESOURCES["scratch"].path))
        """,
        "True",
    ),
    "singleton keeps the initializer's changes": Program(
        "from services import database, is_open, open_database",
        """
        with Pool(initializer=open_database) as pool:
            before = pool.submit(is_open).result()
            database.queries += 1
            print(before, pool.submit(is_open).result())
        """,
        "True True",
    ),
    "client changes a dict whose items are attributes": Program(
        "from services import flags, is_verbose\nflags['verbose'] = True", "print(call(is_verbose))", "True"
    ),
    "call imports a module that adds to a registry": Program(
        """
        import plugin as _
        from services import PLUGINS
        def count(): return len(__import__("plugin").PLUGINS)
        """,
        "print(call(count))",
        "1",
    ),
    "module that only a call imports sees the client's state": Program(
        """
        from config import cfg
        cfg.lr = 0.1
        def read(): return __import__("training").RATE
        """,
        """
        with open("training.py", "w") as file:
            file.write("from config import cfg; RATE = cfg.lr")
        print(call(read))
        """,
        "0.1",
    ),
    "unused object does not import its module": Program(
        """
        from library import params
        def check(): return "library" in sys.modules
        """,
        "print(call(check))",
        "False",
        pools=(),
        guard="True",
    ),
}

if sys.version_info >= (3, 15):
    PROGRAMS["lazy imports"] = Program(
        """
        lazy import json
        lazy import not_installed
        lazy import xml.dom.minidom as minidom
        lazy import xml.sax
        lazy import xml.etree.ElementTree
        lazy from fractions import Fraction
        lazy from config import cfg
        def modules(): return json.dumps(1), minidom.__name__, xml.sax.__name__, xml.etree.ElementTree.__name__
        def names(): return not_installed if not cfg.lr else str(Fraction(1, 2))
        def definition(): return sys.modules["__main__"].Fraction.__name__
        """,
        'print(*call(modules), call(names), call(definition), "fractions" in sys.modules)',
        "1 xml.dom.minidom xml.sax xml.etree.ElementTree 1/2 Fraction False",
    )

PROGRAMS["named sentinels"] = Program(
    """
    if sys.version_info < (3, 15):
        from typing_extensions import sentinel
    MISSING, OTHER = sentinel("MISSING"), sentinel("another name", repr="<other>")
    def compare(value=MISSING, other=OTHER): return value is MISSING and other is OTHER and repr(other)
    def give(): return MISSING
    """,
    "print(call(compare), call(compare, MISSING), call(give) is MISSING)",
    "<other> <other> True",
)


@pytest.mark.parametrize("name", PROGRAMS)
def test_program_output(one_slot_cluster: ProcessCluster, tmp_path: Path, name: str) -> None:
    program = PROGRAMS[name]
    for executor in (*program.pools, CLUSTER):
        assert program.run(tmp_path, executor, one_slot_cluster.environment) == program.output, executor
    unguarded = program._replace(guard="True")
    assert unguarded.run(tmp_path, CLUSTER, one_slot_cluster.environment) == program.output


@pytest.mark.parametrize(
    "name",
    [
        "Monte Carlo calls draw different numbers",
        "module's initializer changes small and large dicts",
        "sentinel keeps its identity",
        "client changes an attribute at the top level",
    ],
)
def test_program_output_on_remote_node(one_slot_cluster: ProcessCluster, tmp_path: Path, name: str) -> None:
    environment = remote_environment(one_slot_cluster, tmp_path)
    assert PROGRAMS[name].run(tmp_path / "program", CLUSTER, environment) == PROGRAMS[name].output


@pytest.mark.parametrize(
    ("top_level", "initializer", "output"),
    [
        pytest.param("from config import ORIGIN", "int", "('laptop', False)", id="imported object"),
        pytest.param("", "int", "('node', True)", id="imported module"),
        pytest.param(
            "from config import ORIGIN\ndef locate(): ORIGIN.update(file=config.__file__, host='node')",
            "locate",
            "('node', True)",
            id="initializer",
        ),
    ],
)
def test_remote_node_gets_values_that_the_client_computed_on_import(
    one_slot_cluster: ProcessCluster, tmp_path: Path, top_level: str, initializer: str, output: str
) -> None:
    """The client cannot tell them from its own changes. docs/guide/python-state.md describes both workarounds."""
    program = Program(
        f"import config\n{top_level}", f"print(call(config.origin, initializer={initializer}))", output
    )
    environment = {**remote_environment(one_slot_cluster, tmp_path), "HOST": "laptop"}
    assert program.run(tmp_path / "program", CLUSTER, environment) == output


def test_other_version_of_library_keeps_its_state(make_cluster: ClusterFactory, tmp_path: Path) -> None:
    def install(directory: Path, version: int) -> Path:
        metadata = directory / f"versioned-{version}.dist-info"
        metadata.mkdir(parents=True)
        (metadata / "METADATA").write_text(f"Name: versioned\nVersion: {version}\n")
        (directory / "versioned.py").write_text(f"OPTIONS = dict(option{version}=True)")
        return directory

    cluster = make_cluster(1, extra_path=(install(tmp_path / "node/site-packages", 2),))
    install(tmp_path / "program/site-packages", 1)
    program = Program(
        """
        import versioned, warnings
        from versioned import OPTIONS
        def read(): return *OPTIONS, *versioned.OPTIONS
        """,
        """
        with warnings.catch_warnings(record=True) as caught:
            print(*call(read), any("versioned is 1" in str(warning.message) for warning in caught))
        """,
        "option1 option2 True",
    )
    assert program.run(tmp_path / "program", CLUSTER, remote_environment(cluster, tmp_path)) == program.output


def test_state_that_cannot_be_loaded_fails_only_the_calls_that_use_it(
    one_slot_cluster: ProcessCluster, tmp_path: Path
) -> None:
    program = Program(
        """
        from config import cfg, origin, rate
        class Unloadable:
            def __reduce__(self): return int, ("x",)
        cfg.extra = Unloadable()
        def read(): return cfg.lr
        """,
        """
        with Pool() as pool:
            print([type(pool.submit(function).exception()).__name__ for function in (origin, rate, read)])
        """,
        "['NoneType', 'PicklingError', 'ValueError']",
        guard="True",
    )
    assert program.run(tmp_path, CLUSTER, one_slot_cluster.environment) == program.output


def test_unregistered_class_suggests_spawn(one_slot_cluster: ProcessCluster, tmp_path: Path) -> None:
    program = Program(
        """
        import library
        @library.register
        class Layer: pass
        def misuse(): return len(Layer())
        """,
        """
        calls = (repr, library.Model()), (library.create, "Layer"), (library.create, "Typo"), (misuse,)
        with Pool(mp_context=multiprocessing.get_context("fork")) as pool:
            print(["spawn" in str(pool.submit(*call).exception().__notes__) for call in calls])
        with Pool() as pool:
            print([pool.submit(*call).exception() for call in calls[:2]])
        """,
        "[True, True, False, False]\n[None, None]",
    )
    assert program.run(tmp_path, CLUSTER, one_slot_cluster.environment) == program.output
