"""Changes to a module that a forking pool would see, but that never reach a call, break a pool. Clients warn."""

import textwrap
from collections.abc import Mapping
from pathlib import Path

import pytest

from tests.e2e.differential.start_methods import CLUSTER, run_program
from tests.support.process_cluster import ProcessCluster
from tests.support.sdk_programs import remote_environment

CONFIG = """
import os, random, time
LR, MODEL, DEVICE, CALLS, SETTINGS, TABLE = 1.0, None, "cuda", [], {"depth": 1}, list(range(50_000))
START = time.time()
RNG = random.Random()
DEADLINE = START + 60
ROOT = os.path.dirname(__file__)
DATABASE = os.getenv("DATABASE")
SEARCH_PATH = os.environ["PATH"]
def use():
    global MODEL
    MODEL = "loaded"
    CALLS.append(1)
    return LR, DEVICE, SETTINGS, START, RNG, DEADLINE, ROOT, DATABASE, SEARCH_PATH
def get_table(): return TABLE
def set_rate():
    global LR
    LR = 0.1
"""

PRELUDE = r"""
import argparse, importlib, re, warnings, raftctl, config
def show(message, *_):
    assert "secret" not in str(message)
    print(*re.findall(r"value of (\S+):", str(message)))
    messages.append(str(message))
messages = []
warnings.showwarning = show
warnings.simplefilter("always")
def call_in_pool(function, **options):
    with Pool(**options) as pool:
        if error := pool.submit(function).exception(): show(error)
def use_lazily(): importlib.import_module("model").config.use()
"""

MODEL = "import config\nfrom config import ROOT, SETTINGS\nWEIGHTS = ROOT + '/weights'"


def run(environment: Mapping[str, str], directory: Path, program: str) -> list[str]:
    """Return the words that a program prints, and among them the variables that a warning or error names."""
    main = f"{PRELUDE}if __name__ == '__main__':{textwrap.indent(program, ' ')}"
    files = {"main.py": main, "config.py": CONFIG, "model.py": MODEL}
    return run_program(directory, files, CLUSTER, environment).split()


@pytest.mark.parametrize("is_remote", [False, True])
def test_only_the_programs_changes_warn_and_each_once(
    one_slot_cluster: ProcessCluster, tmp_path: Path, is_remote: bool
) -> None:
    program = """
        import model
        def call():
            with raftctl.Client() as client: client.with_options(env={"DATABASE": "b"}).call(use_lazily).result()
            print("called")
        vars(config).update(MODEL="loaded")
        call()
        vars(config).update(DEVICE="secret")
        config.SETTINGS.update(depth="secret")
        call()
        importlib.reload(config)
        vars(config).update(DEVICE="cpu")
        call()
    """
    environment = (
        remote_environment(one_slot_cluster, tmp_path) if is_remote else one_slot_cluster.environment
    )
    assert run(environment, tmp_path, program) == [
        "called",
        "config.DEVICE",
        "config.SETTINGS",
        "called",
        "called",
    ]


@pytest.mark.parametrize(
    ("variables", "code", "expected"),
    [
        ({"DATABASE": "secret"}, "options = {}", ["config.DATABASE"]),
        ({}, "options = {}; setattr(config, 'DATABASE', 'secret')", ["config.DATABASE"]),
        ({"DATABASE": "secret"}, "options = {'inherit_env': 'DATABASE'}", []),
        ({"PATH": "/the/node/has/its/own"}, "options = {}", []),
    ],
)
def test_setting_from_a_variable_that_a_remote_node_lacks_raises(
    one_slot_cluster: ProcessCluster,
    tmp_path: Path,
    variables: dict[str, str],
    code: str,
    expected: list[str],
) -> None:
    program = f"""
        {code}
        call_in_pool(config.use, **options)
        assert all("inherit_env=" in message for message in messages)
    """
    assert run(remote_environment(one_slot_cluster, tmp_path) | variables, tmp_path, program) == expected


@pytest.mark.requires(modules=["numpy"])
def test_reseeded_numpy_generator_raises(one_slot_cluster: ProcessCluster, tmp_path: Path) -> None:
    (tmp_path / "noise.py").write_text(
        "from numpy.random import RandomState\n"
        "reseeded, seeded = RandomState(0), RandomState(0)\n"
        "unseeded = RandomState()\n"
        "def draw(): return reseeded.rand(), seeded.rand(), unseeded.rand()"
    )
    program = """
        from noise import draw, reseeded, seeded, unseeded
        reseeded.seed(1)
        call_in_pool(draw)
    """
    assert run(one_slot_cluster.environment, tmp_path, program) == ["noise.reseeded"]


def test_initializer_and_spawn_do_not_raise(one_slot_cluster: ProcessCluster, tmp_path: Path) -> None:
    program = """
        config.set_rate()
        for options in {"initializer": config.set_rate}, {"mp_context": multiprocessing.get_context("spawn")}, {}:
            call_in_pool(config.use, **options)
            print("called")
    """
    assert run(one_slot_cluster.environment, tmp_path, program) == ["called", "called", "config.LR", "called"]


def test_new_processes_get_the_large_objects_of_the_old_ones(
    one_slot_cluster: ProcessCluster, tmp_path: Path
) -> None:
    program = """
        from config import SETTINGS, TABLE
        TABLE[25_000] = SETTINGS["depth"] = 2
        with Pool() as pool:
            print(pool.submit(lambda: TABLE[25_000]).result())
            SETTINGS["depth"] = 3
            print(pool.submit(lambda: SETTINGS.pop("depth") + config.get_table()[25_000]).result())
    """
    assert run(one_slot_cluster.environment, tmp_path, program) == ["2", "5"]


def test_difference_breaks_the_pool_unless_it_is_accepted_by_name(
    one_slot_cluster: ProcessCluster, tmp_path: Path
) -> None:
    program = """
        from concurrent.futures.process import BrokenProcessPool
        def attempt(function, *args):
            try: function(*args)
            except BrokenProcessPool as error: return str(error)
        def use(_): config.use()
        config.set_rate()
        call_in_pool(config.get_table)  # which cannot reach the variable
        call_in_pool(lambda: argparse.Namespace(LR="LR").LR)  # nor can this, although it has the name
        warnings.simplefilter("ignore")
        warnings.filterwarnings("ignore", ".*")
        with Pool() as pool:
            futures = [pool.submit(config.use), pool.submit(abs, 1)]
            first, second = (attempt(future.result) for future in futures)
            assert all(word in first for word in ("config.LR", "has run", "initializer=", "filterwarnings")), first
            assert "has not run" in second
            assert attempt(pool.submit, abs, 1)
        with raftctl.Pool() as pool:
            assert attempt(pool.map, use, range(100))
            assert attempt(pool.apply, abs, [1])
        with Pool() as pool:
            assert attempt(list, pool.map(use, [0]))  # it has no later calls to fail
            assert attempt(pool.submit, abs, 1)
        exec(first.rpartition("difference: ")[2])
        call_in_pool(config.use)
    """
    assert run(one_slot_cluster.environment, tmp_path, program) == []


FILTERS = """
import collections, datetime, os, re, time
STOP, CUTOFF = {"the"}, datetime.datetime(2020, 1, 1)
PARAMS = {"rate": 1, "run": time.time()}
PATTERN = re.compile("|".join(set("abcdefghijk")))
PARENTS, RECENT = {os.getppid()}, collections.deque(maxlen=9)
def read(): return STOP, CUTOFF, PARAMS, PATTERN, PARENTS, RECENT.append(time.time())
def set_stop(): STOP.clear(); STOP.add("der")
def set_cutoff():
    global CUTOFF
    CUTOFF = datetime.datetime(2025, 1, 1)
def set_rate(): PARAMS["rate"] = 10
"""


def test_small_values_are_compared_by_their_contents(
    one_slot_cluster: ProcessCluster, tmp_path: Path
) -> None:
    (tmp_path / "filters.py").write_text(FILTERS)
    program = """
        import filters
        for change in filters.read, filters.set_stop, filters.set_rate, filters.set_cutoff:
            change()
            call_in_pool(filters.read)
    """
    expected = ["filters.STOP", "filters.PARAMS", "filters.CUTOFF"]
    assert run(one_slot_cluster.environment, tmp_path, program) == expected


SOLVER = """
memo, vocabulary = {0: 0, 1: 1}, {}
def fib(n):
    if n not in memo: memo[n] = fib(n - 1) + fib(n - 2)
    return memo[n]
def encode(word): return vocabulary.setdefault(word, len(vocabulary))
"""


def test_serial_run_before_a_pool_may_fill_only_a_memo(
    one_slot_cluster: ProcessCluster, tmp_path: Path
) -> None:
    (tmp_path / "solver.py").write_text(SOLVER)
    program = """
        import solver
        expected = [solver.fib(n) for n in range(30)]
        with raftctl.Pool() as pool: assert pool.map(solver.fib, range(30)) == expected
        solver.encode("a"), solver.encode("b")
        with Pool() as pool: show(pool.submit(solver.encode, "b").exception())
    """
    assert run(one_slot_cluster.environment, tmp_path, program) == ["solver.vocabulary"]


def test_job_warns_on_its_stderr(one_slot_cluster: ProcessCluster, tmp_path: Path) -> None:
    program = """
        config.set_rate()
        with raftctl.Client() as client:
            task_id = client.enqueue(lambda: config.LR).task_id
            assert client.future(task_id).result() == 1
        print(task_id)
    """
    logs = one_slot_cluster.run("logs", run(one_slot_cluster.environment, tmp_path, program)[-1])
    assert "value of config.LR" in logs.stdout + logs.stderr
