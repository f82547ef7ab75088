"""`raftctl.Pool` runs the common idioms of ``multiprocessing.Pool``, or says why it cannot.

Each program checks its results itself. Where the standard pool behaves the same, it runs too, to validate the program.
"""

from __future__ import annotations

import subprocess
import sys
import textwrap
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support.process_cluster import ProcessCluster, plain_cluster
from tests.support.sdk_programs import remote_environment
from tests.support.waiting import wait_until

Runner = Callable[..., subprocess.CompletedProcess[str]]

PRELUDE = """
import itertools, multiprocessing, os, signal, sys, threading
from concurrent.futures import CancelledError
from pathlib import Path

import raftctl

if sys.argv[1] == "raftctl":
    Pool = raftctl.Pool
else:
    Pool = multiprocessing.get_context("fork").Pool


def wait_until(condition):
    from tests.support import waiting
    waiting.wait_until(condition, 60, "a step of the program")


def wait_for_file(name):
    Path(f"{name}.started").touch()
    wait_until(Path(name).exists)
    return name


def raises(error_type, function, *args):
    try:
        function(*args)
    except error_type as error:
        return error
    raise AssertionError(f"no {error_type}")


def inverse(x):
    return 1 / x
"""

with_both_pools = pytest.mark.parametrize("kind", ["raftctl", "multiprocessing"])


@pytest.fixture(scope="module")
def cluster() -> Iterator[ProcessCluster]:
    """Two nodes with one slot each."""
    with plain_cluster(size=2) as cluster:
        yield cluster


@pytest.fixture
def run(cluster: ProcessCluster, tmp_path: Path) -> Runner:
    """Return a function that runs a program. By default, it must succeed and write nothing to stderr."""

    def run(
        program: str, kind: str = "raftctl", *, is_quiet: bool = True, is_remote: bool = False, code: int = 0
    ) -> subprocess.CompletedProcess[str]:
        (tmp_path / "main.py").write_text(PRELUDE + textwrap.dedent(program))
        result = subprocess.run(
            [sys.executable, "main.py", kind],
            cwd=tmp_path,
            env=remote_environment(cluster, tmp_path) if is_remote else cluster.environment,
            capture_output=True,
            text=True,
            timeout=100,
            check=False,
        )
        assert result.returncode == code, result.stderr
        assert not (is_quiet and kind == "raftctl" and result.stderr), result.stderr
        return result

    return run


@with_both_pools
def test_call_methods_and_callbacks(run: Runner, kind: str) -> None:
    program = """
        seen = []
        pool = Pool(2)
        assert isinstance(pool, multiprocessing.pool.Pool) and pool._processes == 2
        assert pool.apply(int, ("ff",), {"base": 16}) == 255
        assert pool.map(abs, range(-2000, 0)) == list(range(2000, 0, -1))
        assert pool.map(abs, []) == list(pool.imap(abs, [])) == []
        assert pool.starmap(pow, iter([(2, 3), [3, 2]]), 5) == [8, 9]
        assert list(pool.imap(abs, range(2000), 7)) == sorted(pool.imap_unordered(abs, range(2000)))

        succeeded = pool.map_async(inverse, [1, 2], callback=seen.append)
        assert succeeded.get() == [1, 0.5] and succeeded.successful() and seen == [[1, 0.5]]
        failed = pool.map_async(inverse, [1, 0, 0], callback=seen.append, error_callback=seen.append)
        assert raises(ZeroDivisionError, failed.get) is seen[1] and not failed.successful()

        blocked = pool.apply_async(wait_for_file, ("gate",), callback=seen.append)
        raises(multiprocessing.TimeoutError, blocked.get, 0.01)
        raises(ValueError, blocked.successful)
        raises(ValueError, pool.join)
        pool.close()
        raises(ValueError, pool.map, abs, [1])
        Path("gate").touch()
        pool.join()
        assert seen[2:] == ["gate"]
    """
    run(program, kind)


@with_both_pools
def test_imap_continues_after_errors_and_yields_while_its_input_blocks(run: Runner, kind: str) -> None:
    program = """
        def read_input():
            yield from (1, 0, 2)
            assert resume.wait(60)
            raise KeyError

        resume = threading.Event()
        with Pool(2) as pool:
            results = pool.imap(inverse, read_input())
            assert next(results) == 1
            raises(ZeroDivisionError, next, results)
            assert next(results) == 0.5
            raises(multiprocessing.TimeoutError, results.next, 0.01)
            resume.set()
            raises(KeyError, next, results)
            assert list(results) == []

            Path("second").touch()
            results = pool.imap_unordered(wait_for_file, ["first", "second"])
            assert next(results) == "second"
            Path("first").touch()
            assert list(results) == ["first"]
    """
    run(program, kind)


@with_both_pools
def test_join_runs_an_imap_that_nobody_reads(run: Runner, kind: str) -> None:
    program = """
        import raftctl.api.process_pool.pool
        raftctl.api.process_pool.pool.READ_AHEAD_ITEMS = 5
        pool = Pool(2)
        pool.imap_unordered(Path.touch, (Path(f"{number}.done") for number in range(50)))
        pool.close()
        pool.join()
        assert len(list(Path().glob("*.done"))) == 50
    """
    run(program, kind)


@pytest.mark.parametrize(
    ("item_bytes", "result_bytes", "max_ahead"), [(1, 1, 100_000), (900_000, 1, 40), (1, 2_000_000, 17)]
)
def test_imap_reads_a_bounded_part_of_an_endless_input(
    run: Runner, item_bytes: int, result_bytes: int, max_ahead: int
) -> None:
    program = f"""
        def is_paused():
            [feeder] = (thread for thread in threading.enumerate() if thread.name == "raftctl-imap")
            return sys._current_frames()[feeder.ident].f_code.co_name == "wait" and results._index == len(read)

        read = []
        with Pool() as pool:
            items = (read.append(1) or bytes({item_bytes}) for _ in itertools.count())
            results = pool.imap(lambda _: bytes({result_bytes}), items)
            assert list(itertools.islice(results, 10)) == [bytes({result_bytes})] * 10
            wait_until(lambda: len(read) > {max_ahead} * 0.9)
            wait_until(is_paused)
            assert len(read) <= 10 + {max_ahead}, len(read)
    """
    run(program)


def test_short_items_share_tasks(run: Runner) -> None:
    program = """
        from raftd.tasks.context import current_context

        with Pool() as pool:
            for method in pool.map, pool.imap, pool.imap_unordered:
                assert len(set(method(lambda _: current_context().task_id, range(5000), 1))) < 500
    """
    run(program)


def test_repeated_short_map_takes_one_task_per_slot(run: Runner) -> None:
    program = """
        from raftd.tasks.context import current_context

        def find_task(name):
            if name:
                Path(name).touch()
                wait_until(lambda: Path("left").exists() and Path("right").exists())
            return current_context().task_id

        with Pool() as pool:
            assert len(set(pool.map(find_task, [""] * 32))) == 32
            wait_until(lambda: len(set(pool.map(find_task, [""] * 32))) == 2)
            assert len(set(pool.map(find_task, ["left", "right"]))) == 2
            assert len(set(pool.map(find_task, [""] * 32, 1))) == 32
    """
    run(program)


GROUPS = """
        import time
        from raftctl.api.process_pool import blocking_map
        from raftd.calls.wrappers.chunks import SLOW_CALL_S

        blocking_map.SAMPLE_S = float("inf")  # for a busy machine
        blocking_map.GROUPS_PER_CHUNK = 1
        COUNT, LATE = 6000, 5500
"""


def test_long_map_groups_tiny_items_within_the_chunksize(run: Runner) -> None:
    program = """
        def count_in_group(index, shared):
            shared[0] += 1
            return index, shared[0]

        with Pool() as pool:
            for chunksize, limits in (None, range(10, 501)), (20, range(10, 21)), (1, [1]):
                results = pool.starmap(count_in_group, zip(range(COUNT), itertools.repeat([0])), chunksize)
                indexes, counts = zip(*results)
                assert indexes == tuple(range(COUNT)) and max(counts) in limits, max(counts)
    """
    run(GROUPS + program)


def test_late_items_that_are_not_tiny_leave_their_group(run: Runner) -> None:
    program = """
        def count_in_group(index, shared, _=None):
            shared[0] += 1
            if index == LATE:
                slow_s = time.monotonic() + 2 * SLOW_CALL_S
                wait_until(lambda: time.monotonic() > slow_s)
            return index, shared[0]

        rows = list(zip(range(COUNT), itertools.repeat([0])))
        rows[-1] += (bytes(100_000),)
        with Pool() as pool:
            indexes, counts = zip(*pool.starmap(count_in_group, rows, 13))
        assert indexes == tuple(range(COUNT))
        assert max(counts) > 1 and counts[LATE + 1] == counts[-1] == 1
    """
    run(GROUPS + program)


def test_group_that_exceeds_the_result_limit_reruns_its_items(run: Runner) -> None:
    program = """
        def count_in_group(index, shared):
            shared[0] += 1
            if index in (LATE, LATE + 1) and shared[0] > 1:
                shared[0] = -COUNT  # once per group
                Path("exceeded").touch()
                return bytes(257 * 2**20)  # stands for a group's total, which would be slow to fetch
            return index

        with Pool() as pool:
            assert pool.starmap(count_in_group, zip(range(COUNT), itertools.repeat([0]))) == list(range(COUNT))
        assert Path("exceeded").exists()
    """
    stderr = run(GROUPS + program, is_quiet=False).stderr
    assert "warning" not in stderr, stderr


def test_failure_in_a_group_names_its_item(run: Runner) -> None:
    program = """
        import re

        with Pool() as pool:
            error = raises(ZeroDivisionError, pool.map, inverse, range(-LATE, COUNT - LATE))
            assert f"item {LATE} " in error.__notes__[-1], error.__notes__
            error = raises(TypeError, pool.map, lambda x: threading.Lock() if x == LATE else x, range(COUNT))
            first, last = map(int, re.search(r"between (\\d+) and (\\d+)", error.__notes__[-1]).groups())
            assert first <= LATE <= last
    """
    run(GROUPS + program)


@pytest.mark.parametrize(
    ("options", "item"),
    [("", "1"), ("", "bytes(100_000)"), ("run_timeout=60", "1")],
    ids=["chunked", "large items", "one task per item"],
)
def test_imap_captures_its_state_before_it_returns(run: Runner, options: str, item: str) -> None:
    program = f"""
        def describe(_):
            return scale, os.environ["STAGE"], os.getcwd()

        def read_input():
            assert changed.wait(60)
            yield from [{item}] * 50

        scale, os.environ["STAGE"], directory, changed = 1, "a", os.getcwd(), threading.Event()
        with Pool({options}) as pool:
            results = pool.imap(describe, read_input())
            scale, os.environ["STAGE"] = 0, "b"
            os.chdir("..")
            changed.set()
            assert list(results) == [(1, "a", directory)] * 50
    """
    run(program)


def test_limits_apply_per_item(run: Runner) -> None:
    program = """
        from raftd.tasks.context import current_context

        with Pool(run_timeout=60) as pool:
            for method in pool.map, pool.imap:
                assert len(set(method(lambda _: current_context().task_id, range(100), 10))) == 100
    """
    run(program)


@with_both_pools
def test_replaced_processes_have_new_identities_and_do_not_run_the_main_file(run: Runner, kind: str) -> None:
    program = """
        def remember():
            global identity
            process = multiprocessing.current_process()
            identity = process.name, process._identity

        def identify(_):
            return os.getpid(), *identity

        with open("runs", "a") as runs:
            runs.write("x")
        with Pool(2, remember, maxtasksperchild=1) as pool:
            pids, names, identities = map(set, zip(*pool.map(identify, range(5), 1)))
        assert len(pids) == len(names) == len(identities) == 5
        assert {(int(name.split("-")[1]),) for name in names} == identities
        assert Path("runs").read_text() == "x"
    """
    run(program, kind)


def test_processes_limits_concurrent_calls(run: Runner) -> None:
    program = """
        def run_alone(_):
            os.mkdir("lock")
            sum(range(3_000_000))
            os.rmdir("lock")

        with Pool(1) as pool:
            results = [pool.apply_async(run_alone, (0,)), pool.map_async(run_alone, range(5))]
            list(pool.imap(run_alone, range(5)))
            [result.get() for result in results]
    """
    run(program)


def test_exit_in_a_call_is_an_ordinary_error(run: Runner) -> None:
    program = """
        with Pool() as pool:
            results = pool.apply_async(sys.exit), pool.map_async(sys.exit, [0])
            for read in results[0].get, results[1].get, pool.imap(sys.exit, [0]).next:
                assert isinstance(raises(Exception, read).__cause__, SystemExit)
        print("finished")
    """
    assert run(program).stdout == "finished\n"


def test_stop_iteration_in_a_call_does_not_end_imap(run: Runner) -> None:
    program = """
        with Pool() as pool:
            for method in pool.imap, pool.imap_unordered:
                error = raises(RuntimeError, list, method(lambda items: next(iter(items)), [[1], [], [2]]))
                assert isinstance(error.__cause__, StopIteration)
    """
    run(program)


def test_failing_callback_is_logged_and_blocks_nothing(run: Runner) -> None:
    program = """
        pool = Pool()
        assert pool.apply_async(abs, (0,), callback=inverse).get(60) == 0
        raises(ZeroDivisionError, pool.map_async(inverse, [0], error_callback=sys.exit).get, 60)
        pool.close()
        pool.join()
    """
    stderr = run(program, is_quiet=False).stderr
    assert "ZeroDivisionError" in stderr
    assert "SystemExit" in stderr


@pytest.mark.parametrize(
    "stop", ["pool.terminate()", "with pool: pass", "sys.exit()", "pool.close(); sys.exit()"]
)
def test_stopping_the_pool_cancels_running_calls(run: Runner, cluster: ProcessCluster, stop: str) -> None:
    program = f"""
        pool, called = Pool(name="stopped"), []
        results = [pool.apply_async(wait_for_file, ("never",), error_callback=called.append)]
        wait_until(Path("never.started").exists)
        results.append(pool.map_async(wait_for_file, ["never"] * 5, error_callback=called.append))
        iterator = pool.imap(wait_for_file, itertools.repeat("never", 50))
        {stop}
        pool.join()
        for read in results[0].get, results[1].get, iterator.next:
            raises(CancelledError, read)
        assert list(iterator) == called == []
    """
    run(program)
    wait_until(
        lambda: not cluster.run("task", "list", "--state", "running,pending", "-q").stdout, 30, "no tasks"
    )


@with_both_pools
def test_callback_can_terminate_the_pool_while_calls_are_submitted(run: Runner, kind: str) -> None:
    program = """
        def submit_forever():
            while True:
                pool.apply_async(abs, (1,), callback=lambda _: pool.terminate())

        pool = Pool(2)
        raises(ValueError, submit_forever)
        pool.join()
    """
    run(program, kind)


def test_ctrl_c_cancels_a_map_and_leaves_the_pool_usable(run: Runner) -> None:
    program = """
        def interrupt():
            wait_until(Path("never.started").exists)
            os.kill(os.getpid(), signal.SIGINT)

        signal.signal(signal.SIGINT, signal.default_int_handler)
        pool = Pool()
        threading.Thread(target=interrupt).start()
        raises(KeyboardInterrupt, pool.map, wait_for_file, ["never"] * 100)
        assert pool.apply_async(abs, (-1,)).get(30) == 1
        pool.close()
        pool.join()
    """
    run(program)


def test_lost_cluster_fails_all_results(run: Runner) -> None:
    program = """
        pool = Pool(cluster="test", address="127.0.0.1:1", unreachable_timeout=1)
        errors = []
        results = [pool.apply_async(abs, (1,)), pool.map_async(abs, range(5000), error_callback=errors.append)]
        iterator = pool.imap(abs, itertools.count())
        for read in results[0].get, results[1].get, iterator.next:
            raises(raftctl.ClusterLost, read, 60)
        pool.close()
        pool.join()
        assert len(errors) == 1
    """
    run(program)


def test_failing_initializer_fails_all_results(run: Runner) -> None:
    program = """
        from concurrent.futures.process import BrokenProcessPool

        def fail():
            with open("starts", "a") as starts:
                starts.write("x")
            raise KeyError

        with Pool(None, fail) as pool:
            raises(BrokenProcessPool, pool.map, abs, range(10_000))
            raises(BrokenProcessPool, pool.apply_async, abs, (1,))
        assert len(Path("starts").read_text()) < 1000
    """
    run(program)


def test_failing_items_share_tasks(run: Runner) -> None:
    program = """
        from raftd.tasks.context import current_context

        def fail(_):
            raise KeyError(current_context().task_id)

        with Pool() as pool:
            results = pool.imap(fail, range(5000))
            assert len({raises(KeyError, next, results).args for _ in range(5000)}) < 2500
    """
    run(program)


def test_caught_ctrl_c_during_submissions_does_not_hang_join(run: Runner) -> None:
    program = """
        signal.signal(signal.SIGINT, signal.default_int_handler)
        signal.signal(signal.SIGALRM, lambda *_: signal.raise_signal(signal.SIGINT))
        pool = Pool()
        pool.apply(abs, (1,))
        for step in range(150):
            try:
                signal.setitimer(signal.ITIMER_REAL, 0.0001 + step * 0.000005)
                for _ in range(100):
                    pool.apply_async(abs, (1,))
                signal.setitimer(signal.ITIMER_REAL, 0)
            except KeyboardInterrupt:
                pass
        pool.close()
        pool.join()
    """
    run(program, is_quiet=False)  # Python reports the interrupts that hit a finalizer


@pytest.mark.parametrize("queue", ["multiprocessing.Manager().Queue()", "multiprocessing.SimpleQueue()"])
def test_queue_in_initargs_warns(run: Runner, queue: str) -> None:
    program = f"""
        multiprocessing.set_start_method("fork")
        pool = Pool(2, print, ({queue},))
        pool.close()
        pool.join()
    """
    assert "only before a call" in run(program, is_quiet=False).stderr


TALLY = """
import multiprocessing as mp, types

state = types.SimpleNamespace(count=mp.Value("i", 0))

class Counter:
    lock = mp.Lock()
    def __init__(self):
        self.value = mp.Value("i", 0)

count, raw, queues, counter, ordinary = mp.Value("i", 0), mp.RawArray("d", 2), [mp.Queue()], Counter(), [1]

def add(_):
    count.value += 1
"""


@pytest.mark.parametrize("pool", ["Pool()", "raftctl.RaftExecutor()"])
def test_shared_objects_in_a_module_warn(run: Runner, tmp_path: Path, pool: str) -> None:
    (tmp_path / "tally.py").write_text(TALLY)
    program = f"""
        import tally, warnings

        with warnings.catch_warnings(record=True) as caught, {pool} as pool:
            list(pool.map(tally.add, range(3)))
        print(*sorted(str(warning.message).split()[0] for warning in caught))
    """
    expected = (
        "tally.Counter.lock tally.count tally.counter.value tally.queues[...] tally.raw tally.state.count"
    )
    assert run(program).stdout.split() == expected.split()


def test_manager_in_a_module_warns(run: Runner, tmp_path: Path) -> None:
    (tmp_path / "tally.py").write_text(
        "import multiprocessing as mp\nmanager = mp.get_context('fork').Manager()"
    )
    assert "tally.manager" in run("import tally\nPool().apply(int)", is_quiet=False).stderr


@pytest.mark.parametrize("value", ["Value", "RawValue"])
def test_shared_object_in_the_main_file_is_rejected_or_warns(run: Runner, value: str) -> None:
    program = f"""
        count = multiprocessing.{value}("i", 0)

        def add(_):
            count.value += 1

        if __name__ == "__main__":
            with Pool() as pool:
                message = str(raises(Exception, pool.map, add, range(3)))
            assert "Manager" in message and "spawn" not in message and "imported module" not in message, message
            with Pool(context=multiprocessing.get_context("spawn")) as pool:
                pool.map(add, range(3))
    """
    assert "__main__.count" in run(program, is_quiet=False).stderr


@pytest.mark.parametrize(
    "calls",
    [
        "for x in 0, 0, 1: pool.apply_async(inverse, (x,))",
        "kept = pool.map_async(inverse, [0, 0, 1])",
        "pool.imap(inverse, [0, 0, 1])",
    ],
)
def test_unread_failures_warn_once(run: Runner, calls: str) -> None:
    program = f"""
        pool = Pool()
        gates = [pool.apply_async(wait_for_file, ("gate",)) for _ in range(2)]
        {calls}
        Path("gate").touch()
        pool.close()
        pool.join()
    """
    stderr = run(program, is_quiet=False).stderr
    assert stderr.count("ZeroDivisionError") == 1
    assert "2 calls" in stderr


@pytest.mark.parametrize(
    "read",
    [
        "pool.apply_async(inverse, (0,), error_callback=id).wait()",
        "result = pool.map_async(inverse, [0, 0]); result.wait(); result.successful()",
        "raises(ZeroDivisionError, list, pool.imap(inverse, [0]))",
    ],
)
def test_read_failures_do_not_warn(run: Runner, read: str) -> None:
    run(f"with Pool() as pool: {read}")
