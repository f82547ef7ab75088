"""Remote calls see the caller's modules, classes and locale, just as local calls do."""

from dataclasses import replace

import pytest

from tests.e2e.originals.compare import PYTHON
from tests.e2e.originals.function_calls import CALLER, UMLAUTS
from tests.support.process_cluster import ProcessCluster

SAME = {
    "a global variable with a reloaded function": """
        write("lib", "def f(): return 1")
        import lib
        from lib import f
        def g(): return f()
        print(call(g), call(g))
        write("lib", "def f(): return 2")
        print(call(g), call(g))
        f = importlib.reload(lib).f
        print(call(g), call(g))
    """,
    "a module that imports from a reloaded one": """
        write("lib", "N = 1"); write("user", "from lib import N\\ndef f(): return N")
        import lib, user
        print(call(user.f), call(user.f))
        write("lib", "N = 2")
        importlib.reload(lib); importlib.reload(user)
        print(call(user.f), call(user.f))
    """,
    "a module that is removed and imported again": """
        for number in range(4):
            write("lib", f"def f(): return {number}")
            import lib
            print(call(lib.f), call(lib.f))
            del sys.modules["lib"]
            if number == 2: call(abs, 1)
    """,
    "a class with slots that a module makes": """
        write("lib", "def make():\\n class P: __slots__ = 'x',\\n p = P(); p.x = 1; return p")
        import lib
        made = call(lib.make)
        print(made.x, type(made).__qualname__, hasattr(made, "__dict__"), call(lambda p: p, lib.make()).x)
    """,
    "a dataclass with slots that a call makes": """
        made = call(lambda: dataclasses.make_dataclass("P", ["x"], slots=True)(1))
        print(made, call(dataclasses.asdict, made))
    """,
    "enums with attributes": """
        class Planet(enum.Enum):
            EARTH = 6, 7
            HOME = 6, 7
            def __init__(self, mass, radius): self.mass = mass
        class Side(int, enum.Enum):
            LEFT = 1, "l"
            RIGHT = 2, "r"
            def __new__(cls, value, label):
                new = int.__new__(cls, value)
                new._value_, new.label = value, label
                return new
        Side.LEFT.other = Side.RIGHT
        print(call(lambda: (Planet.HOME.mass, Side(1).other.label, Side.LEFT + 1)))
        print(call(lambda side: side.other, Side.LEFT) is Side.RIGHT)
    """,
    "an enum that a call makes": """
        def make():
            class Right(enum.Flag):
                READ = 1
                WRITE = 2
                BOTH = 3
                def __init__(self, value): self.twice = 2 * value
            return Right.WRITE
        print(call(make).twice, type(call(make)).BOTH.twice)
    """,
}


@pytest.mark.parametrize("name", SAME)
def test_same(shared_pair: ProcessCluster, name: str) -> None:
    CALLER.assert_same(shared_pair, SAME[name])


SUBCLASS = """
class Base:
    def __init_subclass__(cls): cls.title = cls.name.title()
class Csv(Base):
    name = "csv"
print(call(lambda: (Base, Csv.title)[1]))
"""
PLUGIN = """
write("lib", "class Base:\\n def __init_subclass__(cls, name): cls.name = name")
import lib
class Csv(lib.Base, name="csv"): pass
print(call(lambda: Csv.name))
"""
SETTING = """
write("settings", "ready = False"); write("models", "import settings\\nassert settings.ready\\ndef f(): pass")
import settings
settings.ready = True
import models
call(models.f)
"""
UNPICKLABLE = "numbers = (n for n in [1]); call(lambda: next(numbers))"


@pytest.mark.parametrize("program", [SUBCLASS, PLUGIN, SETTING], ids=["subclass", "plugin", "setting"])
def test_the_error_names_spawn(shared_pair: ProcessCluster, program: str) -> None:
    there, here = CALLER.run_both(shared_pair, program)
    assert (there.exit_code, here.exit_code) == (0, 1)
    *_, advice, location = here.stderr.splitlines()
    assert '"spawn"' in advice
    assert location.startswith("in task ")


@pytest.mark.parametrize("program", [PLUGIN, UNPICKLABLE], ids=["plugin", "unpicklable"])
def test_a_program_without_a_file_gets_other_advice(shared_pair: ProcessCluster, program: str) -> None:
    _, here = CALLER.run_both(shared_pair, f"del __file__\n{program}")
    assert "initializer=" in here.stderr
    assert "spawn" not in here.stderr


def test_listed_differences(shared_pair: ProcessCluster) -> None:
    program = """
        write("lib", "def f(): return 1")
        import lib
        write("lib", "def f(): return 2")
        class Base: pass
        class Child(Base): pass
        print(call(lib.f), call(lambda: len(Base.__subclasses__())))
    """
    assert [one.stdout for one in CALLER.run_both(shared_pair, program)] == ["1 1\n", "2 0\n"]


def test_functions_with_the_locale_c(shared_pair: ProcessCluster) -> None:
    replace(CALLER, command=("env", "LC_ALL=C", *PYTHON)).assert_same(shared_pair, UMLAUTS)


@pytest.mark.nightly
def test_processes_from_before_a_reload_flush_their_files(shared_pair: ProcessCluster) -> None:
    program = """
        import raftctl
        write("lib", "")
        import lib
        def start():
            global OUT
            OUT = open("out", "a")
        with raftctl.RaftExecutor(initializer=start) as own:
            for number in range(3):
                write("lib", f"N = '{number}'")
                importlib.reload(lib)
                own.submit(lambda: OUT.write(lib.N)).result()
    """
    _, here = CALLER.run_both(shared_pair, program + "    print(*sorted(open('out').read()))")
    assert here.stdout == "0 1 2\n", here.stderr
