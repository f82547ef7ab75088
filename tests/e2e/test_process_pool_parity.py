"""Programs give the same results with `RaftExecutor` as with ``ProcessPoolExecutor``.

Each program checks its results itself. Its ``Pool`` has one process: a real pool, or one slot of a cluster.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from secrets import token_hex

import pytest

from tests.e2e.secret_leaks import find_files_containing
from tests.support.process_cluster import ProcessCluster, plain_cluster
from tests.support.sdk_programs import remote_environment

POOLS = {
    "pool": "from concurrent.futures import ProcessPoolExecutor as Executor",
    "cluster": "from raftctl import RaftExecutor as Executor",
}
POOL = "\ndef Pool(*args, **options): return Executor(1, *args, **options)"

ProgramRunner = Callable[..., subprocess.CompletedProcess[str]]

# Running the real pool validates the programs' expectations.
with_both_executors = pytest.mark.parametrize("kind", ["cluster", "pool"])


@pytest.fixture(scope="module")
def cluster() -> Iterator[ProcessCluster]:
    """A single-node cluster."""
    with plain_cluster(size=1) as cluster:
        yield cluster


@pytest.fixture
def run(cluster: ProcessCluster, tmp_path: Path) -> ProgramRunner:
    """Return a function that runs a program and asserts success.

    The program is saved as the script "my program.py", which runs unless `argv` gives other interpreter arguments, and
    as the module ``work.program``. With ``is_local=False``, it sees the cluster as if from another machine.
    """

    def run(
        program: str, *argv: str, kind: str = "cluster", is_local: bool = True
    ) -> subprocess.CompletedProcess[str]:
        (tmp_path / "pools.py").write_text(POOLS[kind] + POOL)
        (tmp_path / "work").mkdir(exist_ok=True)
        (tmp_path / "work" / "__init__.py").touch()
        for name in ("my program.py", "work/program.py"):
            (tmp_path / name).write_text(program)
        result = subprocess.run(
            [sys.executable, *(argv or ["my program.py"])],
            cwd=tmp_path,
            env=cluster.environment if is_local else remote_environment(cluster, tmp_path),
            capture_output=True,
            text=True,
            timeout=100,
            check=False,
        )
        assert result.returncode == 0, result.stderr
        return result

    return run


# Changes each kind of worker state: globals, class attributes, closures, mutable defaults and process settings.
VARIABLES = """
import functools, os, sys
from pools import Pool

MODEL, COUNT, CACHE, LIMIT, TABLE = None, 0, {}, None, None
ALIAS = CACHE
os.environ["PROXY"] = "of the program"
MISSING = object()

class Default:
    pass

DEFAULT = Default()

class Holder:
    loads = 0

    def load(self):
        global COUNT
        COUNT += 1
        Holder.loads += 1

def setup(number, table):
    global MODEL, TABLE
    MODEL, TABLE = [number], table
    globals()["LIMIT"] = 3
    os.environ["DEVICE"] = "gpu"
    del os.environ["PROXY"]
    os.chdir("work")
    sys.setrecursionlimit(2345)

def record_results(function):
    results = []

    @functools.wraps(function)
    def wrapper():
        results.append(function())
        return results

    return wrapper

@record_results
def count():
    # Increments three counters. The decorator returns the results of all calls so far.
    Holder().load()
    assert DEFAULT  # both sentinels travel with this function too, and must keep their identity
    CACHE[len(CACHE)] = MISSING
    return COUNT, Holder.loads, len(CACHE)

def inspect_state(absent=MISSING, default=DEFAULT, calls=[]):
    calls.append(1)
    assert default is DEFAULT and "PROXY" not in os.environ
    assert absent is MISSING and all(value is MISSING for value in CACHE.values())
    # Everything that setup() did is still in effect.
    assert MODEL == [10]
    assert LIMIT == 3
    assert len(TABLE) == 400_000
    assert os.environ["DEVICE"] == "gpu"
    assert os.path.basename(os.getcwd()) == "work"
    assert sys.getrecursionlimit() == 2345
    return len(calls)

def model():
    return MODEL

def has_alias():
    return ALIAS is CACHE

with Pool(initializer=setup, initargs=(10, bytes(400_000))) as pool, Pool() as other:
    pool.submit(count).result()
    assert pool.submit(count).result() == [(1, 1, 1), (2, 2, 2)]
    assert pool.submit(inspect_state).result() == 1

    # A new global or environment variable makes the client resend its runtime environment. The state survives that.
    new_name = os.environ["NEW"] = "new"
    assert pool.submit(inspect_state).result() == 2
    assert pool.submit(count).result()[-1] == (3, 3, 3)

    # Another pool has its own state.
    assert other.submit(model).result() is None
    other.submit(count).result()
    assert other.submit(count).result() == [(1, 1, 1), (2, 2, 2)]
    assert other.submit(has_alias).result()
"""

# Continues the `with` block above. When the program changes a variable, calls start over.
CHANGES = """
    COUNT = Holder.loads = 50
    assert pool.submit(count).result() == [(51, 51, 1)]

    CACHE["more"] = MISSING
    another_name = 1  # resends the runtime environment
    assert pool.submit(count).result() == [(51, 51, 2)]

    # Earlier values, redefined functions and new sentinels reach the worker too.
    for MODEL in ("new", None, "new"):
        assert other.submit(model).result() == MODEL
    assert pool.submit(model).result() == [10]  # the initializer has run again
    def model():
        return "defined again"
    assert pool.submit(model).result() == "defined again"
    MISSING, DEFAULT = object(), Default()
    assert pool.submit(lambda a=MISSING, b=DEFAULT: a is MISSING and b is DEFAULT).result()
"""


@with_both_executors
def test_worker_globals_persist_between_calls(run: ProgramRunner, kind: str) -> None:
    # A pool never sees what the program changes later.
    run(VARIABLES + (CHANGES if kind == "cluster" else ""), kind=kind)


# With "spawn", a worker imports the main file as __mp_main__. It gets its own logging setup, warning filter and
# (unpicklable) socket, and skips the guarded block.
SPAWN = """
import dataclasses, logging, multiprocessing, os, socket, sys, warnings
from pools import Pool

logging.basicConfig(filename="log.txt", format="%(message)s")
warnings.simplefilter("error", UserWarning)
CONNECTION = socket.socketpair()
CALLS = []

@dataclasses.dataclass
class Point:
    x: int

def setup(point):
    CALLS.append(point)

def work(point):
    logging.warning("call %d", point.x)
    CALLS.append(point)
    return __name__, CONNECTION[0].send(b"x"), CALLS

if __name__ == "__main__":
    CALLS.append("only in the program")
    with Pool(multiprocessing.get_context("spawn"), setup, (Point(0),)) as pool:
        assert pool.submit(work, Point(1)).result() == ("__mp_main__", 1, [Point(0), Point(1)])
        new_name = 1  # resends the runtime environment, which must not reset CALLS
        assert pool.submit(work, Point(2)).result()[2] == [Point(0), Point(1), Point(2)]
        assert isinstance(pool.submit(warnings.warn, "old").exception(), UserWarning)
"""


@with_both_executors
def test_spawn_imports_main_file_in_each_interpreter(run: ProgramRunner, kind: str, tmp_path: Path) -> None:
    run(SPAWN, kind=kind)
    assert (tmp_path / "log.txt").read_text() == "call 1\ncall 2\n"


@pytest.mark.parametrize("argv", [(), ("-m", "work.program")])
def test_spawn_and_initializer_work_on_remote_cluster(run: ProgramRunner, argv: tuple[str, ...]) -> None:
    # Continues SPAWN's `with` block: a future as an argument, then a default start method that acts like "spawn".
    extra_checks = """
        future = pool.submit(Point, 3)
        assert pool.submit(lambda point: CALLS[-1:] + [point], future).result() == [Point(2), Point(3)]
    multiprocessing.set_start_method("forkserver")
    with Pool(initializer=setup, initargs=(bytes(400_000),)) as pool:
        assert pool.submit(lambda: (__name__, len(CALLS[0]))).result() == ("__mp_main__", 400_000)
"""
    program = SPAWN.replace('"log.txt"', "os.devnull")  # a remote node would warn that it deletes the file
    run(program + extra_checks, *argv, is_local=False)


BROKEN = """
import multiprocessing, socket
from concurrent.futures.process import BrokenProcessPool
from pools import Pool
from tests.support.waiting import wait_until

def is_broken(pool):
    try:
        pool.submit(abs, 1).exception()
    except BrokenProcessPool:
        return True

CONNECTION = socket.socket()

def send():
    return CONNECTION

def work():
    return send()

spawn_without_main_guard = {"mp_context": multiprocessing.get_context("spawn")}
failing_initializer = {"initializer": int, "initargs": ("x",)}
for options in (spawn_without_main_guard, failing_initializer):
    with Pool(**options) as pool:
        error = pool.submit(abs, 1).exception()
        if __name__ != "__main__":  # a spawned worker is importing this file
            raise error
        assert isinstance(error, BrokenProcessPool)
        print(error, error.__cause__)
        wait_until(lambda: is_broken(pool), 20, "the pool rejects new calls")

# work() reaches the unpicklable socket through send().
with Pool() as pool:
    print(pool.submit(work).exception())
"""


def test_startup_and_pickling_errors_include_hints(run: ProgramRunner) -> None:
    # The program prints three errors. The initializer's separates the missing guard from the pickling error.
    unguarded, _, rest = run(BROKEN).stdout.partition("invalid literal for int()")
    assert 'if __name__ == "__main__"' in unguarded
    for hint in ("global variable CONNECTION", "initializer=", '"spawn"'):
        assert hint in rest


def test_spawn_without_main_file_warns_and_pickles_by_value(run: ProgramRunner) -> None:
    program = """
import multiprocessing, pools

def work():
    return 7

assert pools.Pool(multiprocessing.get_context("spawn")).submit(work).result() == 7
"""
    assert "cannot import the main file" in run("", "-c", program).stderr


CLASSES = """
import dataclasses, enum, multiprocessing, sys, typing
from pools import Pool

@dataclasses.dataclass(slots=True)
class Point:
    x: int

@dataclasses.dataclass(slots=True, frozen=True)
class Frozen:
    x: int

class Slots(Point):
    __slots__ = ("__hidden", "__weakref__")
    def __init__(self, x):
        self.x = self.__hidden = x

class Pair(typing.NamedTuple):
    x: int

class Color(enum.IntFlag):
    RED = 1

@dataclasses.dataclass(slots=True)
class Failure(Exception):
    x: int

class Outer:
    @dataclasses.dataclass(slots=True)
    class Inner:
        x: int
        def rate(self):
            return RATE

def create(cls, example):
    assert cls(1) == example
    return cls(1)

def use_proxies(queue):
    with LOCK:
        SHARED["key"] = "value"
    queue.put(1)
    EVENT.set()
    return queue.get()

def setup(event):
    global EVENT
    EVENT = event

def with_manager():
    global LOCK, SHARED
    with multiprocessing.Manager() as manager:
        LOCK, SHARED, event = manager.Lock(), manager.dict(), manager.Event()
        with Pool(initializer=setup, initargs=(event,)) as pool:
            assert [pool.submit(use_proxies, manager.Queue()).result() for _ in range(2)] == [1, 1]
        assert event.is_set() and SHARED["key"] == "value"

# Instances of each kind of class come back as instances of the caller's own class.
RATE = 1
with Pool() as pool:
    for cls in (Point, Frozen, Slots, Pair, Color, Failure, Outer.Inner):
        result = pool.submit(create, cls, cls(1)).result()
        assert type(result) is cls and result == cls(1), cls

# The last result is an Outer.Inner. Its method must still read this module's RATE, not a pickled copy.
RATE = 2
assert result.rate() == 2, "a result must not modify the caller's classes"

# Manager proxies work as globals, arguments and initargs. Workers need the secret authkey to connect.
multiprocessing.current_process().authkey = sys.argv[1][::-1].encode()
with_manager()
with Pool() as pool:
    for _ in range(8):  # a fork of a program with an open client used to crash in about half of the cases
        with multiprocessing.Manager() as manager:
            pool.submit(manager.Queue().put, 1).result()
"""


@with_both_executors
def test_main_module_classes_and_manager_proxies_round_trip(
    run: ProgramRunner, kind: str, cluster: ProcessCluster
) -> None:
    key = token_hex(10)
    # The nodes must not store the authkey in plaintext.
    # It is passed reversed, so that the search cannot find it in the program's argv.
    run(CLASSES, "my program.py", key[::-1], kind=kind)
    assert not find_files_containing(key, cluster.directory)
