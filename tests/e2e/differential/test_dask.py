"""Dask with an executor as its scheduler. To install Dask and run this file: ``WITH_DASK=1 scripts/test FILE``.

Each test runs a program in an empty directory, which its tasks share. Besides `PRELUDE` and common imports, it has:

- ``Executor``: `RaftExecutor`. ``POOL.assert_same`` also runs the program with a process pool and compares the runs.
- ``until(value, predicate=os.path.exists)``: waits for the predicate, so by default for a file.
- ``try_call(function, ...)``: returns the result, or the name of the exception type.

The executor batches short Dask tasks into one cluster task, so counting distinct task ids counts the batches.
"""

import textwrap
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftd.base.formats import FORMAT
from tests.e2e.differential.process_pool import POOL, with_main_guard
from tests.support import ROOT
from tests.support.doc_examples import parse_programs
from tests.support.faulty_worker import mounted, run_worker
from tests.support.process_cluster import ProcessCluster, new_home
from tests.support.sdk_programs import run_python
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.check("dask"), pytest.mark.requires(modules=["dask"])]

PRELUDE = """
import dask, raftctl, signal, subprocess
from raftd.tasks.context import current_context

def run_raftctl(*argv):
    subprocess.run([sys.executable, "-m", "raftctl", *argv], stdout=sys.stderr, check=True)

def task_id(number):
    return current_context().task_id

def independent_tasks(function, count):
    return [dask.delayed(function)(n, dask_key_name=("step", n)) for n in range(count)]

def after_short_tasks(function, count):
    # Durations are estimated per key prefix. After these, "step" tasks are assumed to be short and get batched.
    short = [dask.delayed(abs)(n, dask_key_name=("step", 0, n)) for n in range(30)]
    step = dask.delayed(lambda number, _: function(number))
    return [step(n, short, dask_key_name=("step", 1, n)) for n in range(count)]

def large(number):
    return bytes([number % 256, number // 256]) * 60_000

def count_pins(*values):
    # Returns how many blobs the running task lists, apart from its runtime environment.
    return sum(name.endswith(digest) for name, digest in current_context()._digests.items())

def barrier(number):
    # Returns only if barrier(0), barrier(1) and barrier(2) run concurrently.
    Path(str(number)).touch()
    for other in range(3):
        until(str(other))
    return number
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[ProcessCluster]:
    """One node with three slots."""
    with new_home() as home:
        cluster = ProcessCluster("test", home)
        cluster.up(1, "--slots", "3")
        yield cluster


def run_program(cluster: ProcessCluster, program: str) -> str:
    observation = POOL.run_on_cluster(cluster, PRELUDE + textwrap.dedent(program))
    assert observation.exit_code == 0, observation.stderr
    return observation.stdout.strip()


def test_guide_example_prints_its_output(cluster: ProcessCluster) -> None:
    page = (ROOT / "docs/guide/python-libraries.md").read_text(encoding="utf-8")
    [(program, output)] = parse_programs(page.partition("\n## Dask\n")[2])
    assert run_python(cluster, "-c", program) == output


@pytest.mark.requires(modules=["dask", "pandas", "pyarrow"])
def test_collections_match_process_pool(cluster: ProcessCluster) -> None:
    program = """
        import dask, dask.array, dask.bag, dask.dataframe, operator
        def main():
            with Executor(2) as executor, dask.config.set(scheduler=executor):
                array = dask.array.arange(3600).reshape(60, 60).rechunk(10).persist()
                print((array + array.T).sum(axis=0).compute())
                print(dask.bag.range(100, 20).map(operator.neg).compute())
                frame = dask.dataframe.from_dict({"key": [1, 2, 3] * 40, "value": range(120)}, npartitions=12)
                print(frame.groupby("key").value.sum().compute().sort_index())
    """
    POOL.assert_same(cluster, with_main_guard(program))


def test_graph_starts_over_after_a_global_changes(cluster: ProcessCluster) -> None:
    program = """
        MODEL = None
        def score(_):
            global MODEL
            MODEL = MODEL or name
            return MODEL
        with Executor() as executor:
            for name in "ab":
                print(*set(dask.compute(*after_short_tasks(score, 60), scheduler=executor)))
    """
    assert run_program(cluster, program).split() == ["a", "b"]


def test_short_tasks_are_batched(cluster: ProcessCluster) -> None:
    program = """
        task_ids = dask.compute(*independent_tasks(task_id, 400), scheduler=Executor())
        print(len(set(task_ids)))
    """
    assert int(run_program(cluster, program)) < 200


def test_chunksize_options_and_subclasses_disable_batching(cluster: ProcessCluster) -> None:
    program = """
        class Subclass(raftctl.RaftExecutor):
            def submit(self, *args):
                return super().submit(*args)

        def count(executor, **options):
            return len(set(dask.compute(*independent_tasks(task_id, 24), scheduler=executor, **options)))

        print(count(Executor(retries=1)), count(Subclass()), count(Executor(), chunksize=12))
        with dask.config.set(chunksize=1):
            print(count(Executor()))
    """
    with_retries, with_subclass, chunks_of_12, chunks_of_1 = map(int, run_program(cluster, program).split())
    assert with_retries == with_subclass == chunks_of_1 == 24
    assert chunks_of_12 == 2


def test_max_workers_limits_concurrent_batches(cluster: ProcessCluster) -> None:
    program = """
        def exclusive(number):
            os.mkdir("lock")  # raises if another task is running
            sum(range(100_000))  # hold the lock for a moment
            os.rmdir("lock")
        print(len(dask.compute(*independent_tasks(exclusive, 100), scheduler=Executor(1))))
    """
    assert run_program(cluster, program) == "100"


@pytest.mark.parametrize("graph", ["independent_tasks", "after_short_tasks"])
def test_long_tasks_use_all_slots(cluster: ProcessCluster, graph: str) -> None:
    program = f"""
        os.cpu_count = lambda: 1  # the client's core count must not limit concurrency
        print(dask.compute(*{graph}(barrier, 3), scheduler=Executor()))
    """
    assert run_program(cluster, program) == "(0, 1, 2)"


def test_adjacent_long_tasks_among_short_ones_use_all_slots(cluster: ProcessCluster) -> None:
    program = """
        # The 60 negative numbers are short tasks. The long tasks 0, 1 and 2 must land in different batches.
        step = dask.delayed(lambda number: barrier(number) if number >= 0 else 0)
        with Executor() as executor:
            for _ in range(3):  # Dask orders these tasks randomly
                print(sum(dask.compute(*map(step, range(-60, 3)), scheduler=executor)))
                for name in "012":
                    os.remove(name)
    """
    assert run_program(cluster, program).split() == ["3", "3", "3"]  # 0 + 1 + 2 in each round


def test_exception_in_batch_keeps_type_and_traceback(cluster: ProcessCluster) -> None:
    program = """
        class BadRow(Exception):
            pass

        def parse_row(number):
            if number == 20:
                raise BadRow(number)

        try:
            dask.compute(*after_short_tasks(parse_row, 40), scheduler=Executor())
        except BadRow as error:
            print(error.args, "in parse_row" in str(error.__cause__))
    """
    assert run_program(cluster, program) == "(20,) True"


@pytest.mark.parametrize(
    ("action", "outcome"),
    [
        ("return threading.Lock()", "TypeError"),
        ("os._exit(3)", "TaskFailed"),
        ("if not os.path.exists('crashed'): os.mkdir('crashed'); os._exit(3)", str(sum(range(40)))),
        ("raftctl.Client().cancel(task_id(0)); until('never')", "TaskCancelled"),
    ],
    ids=["unpicklable result", "crash", "transient crash", "cancellation"],
)
def test_executor_survives_failure_in_batch(cluster: ProcessCluster, action: str, outcome: str) -> None:
    program = f"""
        def step(number):
            if number == 20:
                {action}
            return number
        with Executor() as executor:
            print(try_call(dask.delayed(sum)(after_short_tasks(step, 40)).compute, scheduler=executor))
            print(dask.delayed(abs)(-1).compute(scheduler=executor))
    """
    # A call whose start the client has not yet seen is cancelled like a pending one.
    assert run_program(cluster, program).replace("CancelledError", "TaskCancelled").split() == [outcome, "1"]


@pytest.mark.parametrize("chunksize", [None, 1])
@pytest.mark.parametrize(
    ("action", "error"),
    [("1 / 0", "ZeroDivisionError"), ("os.kill(PID, signal.SIGINT)", "KeyboardInterrupt")],
)
def test_aborted_graph_cancels_only_its_own_running_calls(
    cluster: ProcessCluster, action: str, error: str, chunksize: int | None
) -> None:
    """Steps 0 and 1 form the graph, and step 2 is an unrelated call. Once all three run, step 0 aborts the graph."""
    program = f"""
        signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job inherits SIGINT as ignored
        PID = os.getpid()

        def step(number):
            Path(f"task-{{number}}").write_text(task_id(number))
            if barrier(number) == 0:
                {action}
            until("released")

        with Executor() as executor, raftctl.Client() as client:
            unrelated = executor.submit(step, 2)
            print(
                try_call(dask.compute, *independent_tasks(step, 2), scheduler=executor, chunksize={chunksize})
            )
            until(Path("task-1").read_text(), lambda task: client.task(task).state == "cancelled")
            Path("released").touch()
            unrelated.result()
    """
    assert run_program(cluster, program) == error


def test_shutdown_fails_current_and_later_graphs(cluster: ProcessCluster) -> None:
    program = """
        from dask.callbacks import Callback
        executor = Executor()
        with Callback(posttask=lambda *_: executor.shutdown(wait=False)):
            print(try_call(dask.compute, *independent_tasks(abs, 100), scheduler=executor))
        print(try_call(dask.compute, *independent_tasks(abs, 100), scheduler=executor))
    """
    assert run_program(cluster, program).split() == ["RuntimeError", "RuntimeError"]


def test_lost_cluster_fails_the_graph() -> None:
    program = """
        from dask.callbacks import Callback

        def stop_cluster(key, result, graph, state, worker):
            if len(state["finished"]) == 1:
                run_raftctl("cluster", "down", "--yes")

        with Callback(posttask=stop_cluster):
            print(
                try_call(
                    dask.compute, *independent_tasks(abs, 100), scheduler=Executor(unreachable_timeout=3)
                )
            )
    """
    with new_home() as home:
        cluster = ProcessCluster("test", home)
        cluster.run("cluster", "up", "-n", "1")
        assert run_program(cluster, program) == "ClusterLost"


def test_graph_without_slots_waits_until_cancelled() -> None:
    program = """
        with Executor() as executor, ThreadPoolExecutor() as threads, raftctl.Client() as client:
            results = threads.submit(dask.compute, *independent_tasks(abs, 1), scheduler=executor)
            until("a queued task", lambda _: list(client.tasks()))
            executor.shutdown(cancel_futures=True)
            print(try_call(results.result))
    """
    with new_home() as home:
        cluster = ProcessCluster("test", home)
        cluster.run("cluster", "up", "-n", "1", "--slots", "0")
        assert run_program(cluster, program) == "CancelledError"


def test_graph_uses_slots_that_arrive_later() -> None:
    """The barrier needs three slots, but the cluster starts with two."""
    program = """
        with Executor() as executor, ThreadPoolExecutor() as threads:
            results = threads.submit(dask.compute, *independent_tasks(barrier, 3), scheduler=executor)
            until("a task at the barrier", lambda _: any(map(os.path.exists, "012")))
            run_raftctl("node", "add")
            print(results.result())
    """
    with new_home() as home:
        cluster = ProcessCluster("test", home)
        cluster.run("cluster", "up", "-n", "1", "--slots", "2")
        assert run_program(cluster, program) == "(0, 1, 2)"


def test_client_holds_few_large_results(cluster: ProcessCluster) -> None:
    """Each of 60 blocks can be freed once its ``bool`` task has run. A weak set counts those still in memory."""
    program = """
        import weakref
        from dask.callbacks import Callback

        class Block:
            def __init__(self, number):
                self.data = bytes(1_100_000)

        blocks, counts = weakref.WeakSet(), []

        def record(key, result, *_):
            if isinstance(result, Block):
                blocks.add(result)
            counts.append(len(blocks))

        with Callback(posttask=record):
            dask.compute(*map(dask.delayed(bool), independent_tasks(Block, 60)), scheduler=Executor())
        print(max(counts))
    """
    assert 0 < int(run_program(cluster, program)) <= 12  # a few per slot


def test_diagnostics_report_each_task_once(cluster: ProcessCluster) -> None:
    program = """
        import io
        from dask.diagnostics import Callback, Profiler, ProgressBar
        events, bar = [], io.StringIO()
        recorder = Callback(pretask=lambda *_: events.append("start"), posttask=lambda *_: events.append("end"))
        with ProgressBar(out=bar), Profiler() as profiler, recorder:
            dask.compute(*independent_tasks(abs, 100), scheduler=Executor())
        print("100%" in bar.getvalue(), len(profiler.results), events.count("start"), events.index("end"))
    """
    bar_completed, profiled, started, started_before_first_end = run_program(cluster, program).split()
    assert bar_completed == "True"
    assert profiled == started == "100"
    assert started_before_first_end == "3"  # one per slot


def test_threads_compute_graphs_with_the_same_keys(cluster: ProcessCluster) -> None:
    program = """
        def total(factor):
            return sum(dask.compute(*independent_tasks(factor.__mul__, 100), scheduler=executor))

        with Executor() as executor, ThreadPoolExecutor(3) as threads:
            print(list(threads.map(total, [1, 2, 3])))
    """
    assert run_program(cluster, program) == str([factor * sum(range(100)) for factor in (1, 2, 3)])


def test_write_error_fails_a_batch_without_rerunning_it(cluster: ProcessCluster) -> None:
    program = """
        def step(number):
            os.mkdir(str(number))  # fails in a rerun
            print(number)

        sys.stdout = open(os.devnull)  # not writable
        with Executor() as executor:
            error = try_call(dask.compute, *after_short_tasks(step, 50), scheduler=executor)
        print(error, file=sys.__stdout__)
    """
    assert run_program(cluster, program) == "UnsupportedOperation"


@pytest.mark.requires(modules=["dask", "pandas", "pyarrow"])
def test_large_collections_match_synchronous_scheduler(cluster: ProcessCluster) -> None:
    program = """
        import dask.array, dask.dataframe, numpy as np, pandas as pd
        array = dask.array.random.default_rng(0).random((600, 600), chunks=(200, 600))
        array = (array + array.T).rechunk((600, 200)).map_blocks(np.sort, axis=0)
        frame = pd.DataFrame({"key": np.arange(120_000) % 97, "value": np.arange(120_000)})
        frame = dask.dataframe.from_pandas(frame.assign(text=frame.value.astype(str)), npartitions=3)
        frame = frame.shuffle("key", shuffle_method="tasks")
        with Executor() as executor:
            persisted = array.persist(scheduler=executor)
            np.testing.assert_array_equal(persisted.compute(scheduler="sync"), array.compute(scheduler="sync"))
            pd.testing.assert_frame_equal(frame.compute(scheduler=executor), frame.compute(scheduler="sync"))
    """
    run_program(cluster, program)


@pytest.mark.parametrize(("executor", "chunksize"), [("", None), ("retries=1", None), ("", 2)])
def test_only_intermediate_values_are_references(
    cluster: ProcessCluster, executor: str, chunksize: int | None
) -> None:
    program = f"""
        import io
        from dask.diagnostics import ProgressBar
        graph = dict(a=(large, 1), b=(large, 2), alias="a", output="alias", pins=(count_pins, ["a", "b"]))
        bar = io.StringIO()
        with Executor({executor}) as executor, ProgressBar(out=bar):
            values, pins = executor(graph, [["output", ["b"]], "pins"], chunksize={chunksize})
            assert values == (large(1), (large(2),))
            assert executor({{("a", 0): (large, 1)}}, ("a", 0)) == large(1)
        print(pins, "100%" in bar.getvalue())
    """
    assert run_program(cluster, program) == "1 True"


def test_values_that_user_code_can_see_are_not_references(cluster: ProcessCluster) -> None:
    program = """
        from dask.callbacks import Callback
        graph = dict(a=(large, 1), pins=(count_pins, "a"))

        class Subclass(raftctl.RaftExecutor):
            def submit(self, *args):
                return super().submit(*args)

        def fail(value):
            raise ValueError(type(value).__name__)

        with Executor() as executor:
            assert executor(graph, "pins") == 1
            assert Subclass()(graph, "pins") == 0
            assert executor(graph, "pins", cache={}) == 0
            with dask.config.set(cache={}):
                assert executor(graph, "pins") == 0
            for hook in "start_state", "pretask", "posttask", "finish":
                with Callback(**{hook: lambda *_: None}):
                    assert executor(graph, "pins") == 0
            for options in {}, {"pack_exception": lambda error, dumps: (error, None)}:
                try:
                    executor({**graph, "b": (fail, "a")}, "b", rerun_exceptions_locally=True, **options)
                except ValueError as error:
                    print(error)
    """
    assert run_program(cluster, program).split() == ["bytes", "bytes"]


def test_main_program_instance_brings_its_globals_to_another_interpreter(cluster: ProcessCluster) -> None:
    program = """
        TABLE = large(1)  # too large to be sent unless a call uses it

        class Block:
            def __init__(self):
                self.data = large(2)

            def measure(self):
                return len(self.data + TABLE)

        def consume(block, number):
            barrier(number)
            return block.measure()

        block = dask.delayed(Block)()
        print(set(dask.compute(*[dask.delayed(consume)(block, n) for n in range(3)], scheduler=Executor())))
    """
    assert run_program(cluster, program) == "{240000}"


def test_fan_in_can_exceed_the_file_limit(cluster: ProcessCluster) -> None:
    program = """
        count = dask.delayed(lambda values: (len(set(values)), count_pins() > 0))
        print(count(independent_tasks(large, 510)).compute(scheduler=Executor()))
    """
    assert run_program(cluster, program) == "(510, True)"


def test_graph_runs_inside_a_task(cluster: ProcessCluster) -> None:
    program = """
        def compute():
            with raftctl.RaftExecutor() as executor:
                return executor(dict(a=(large, 1), pins=(count_pins, "a")), "pins")
        print(Executor().submit(compute).result())
    """
    assert run_program(cluster, program) == "1"


def test_stored_values_survive_leader_failure() -> None:
    program = """
        def pause(*values):
            Path("stored").touch()
            until("killed")

        values = independent_tasks(large, 6)
        check = dask.delayed(lambda values, _: (values == list(map(large, range(6))), count_pins()))
        with Executor() as executor, ThreadPoolExecutor() as threads:
            result = threads.submit(check(values, dask.delayed(pause)(values)).compute, scheduler=executor)
            until("stored")
            run_raftctl("node", "kill", "leader")
            Path("killed").touch()
            print(result.result())
    """
    with new_home() as home:
        cluster = ProcessCluster("test", home)
        cluster.up(3, "--slots", "1", default_timers=True)
        # Values pass through the client if it asks a follower that has not applied the switch yet.
        wait_until(
            lambda: cluster.json("version")["format"] == FORMAT, timeout_s=60, what="the format switch"
        )
        cluster.run("cluster", "start")  # waits until every member has caught up
        assert run_program(cluster, program) == "(True, 6)"


@pytest.mark.parametrize("executor", ["", "retries=1"])
def test_expired_value_names_the_setting(cluster: ProcessCluster, executor: str) -> None:
    program = f"""
        def find_digest(value):
            return next(digest for name, digest in current_context()._digests.items() if name.endswith(digest))

        def pause(digest):
            os.symlink(digest, "digest")
            until("removed")

        graph = dict(a=(os.urandom, 200_000), digest=(find_digest, "a"), pause=(pause, "digest"))
        graph.update({{key: (count_pins, "a", "pause") for key in "xyz"}})
        with Executor({executor}) as executor, ThreadPoolExecutor() as threads:
            result = threads.submit(executor, graph, list("xyz"))
            until("digest", os.path.islink)
            run_raftctl("blob", "remove", os.readlink("digest"))  # as expiry does, but without the wait
            Path("removed").touch()
            print(type(result.exception()).__name__, result.exception())
    """
    output = run_program(cluster, program)
    assert output.startswith("BlobNotFound the value of Dask key 'a' has expired")
    assert "blob_retention_ms" in output


@pytest.mark.root
def test_full_worker_disk_does_not_fail_the_graph(tmp_path: Path) -> None:
    program = """
        def produce(number):
            if os.environ["RAFTD_NODE"] == "faulty":
                Path("reached").touch()
            until("reached")
            return large(number) * 150  # does not fit beside the worker's headroom

        sizes = map(dask.delayed(len), independent_tasks(produce, 3))
        print(set(dask.compute(*sizes, scheduler=Executor())))
    """
    with new_home() as home, mounted(tmp_path / "disk", "-t", "tmpfs", "-o", "size=48m", "tmpfs") as disk:
        cluster = ProcessCluster("test", home)
        cluster.up(1, "--slots", "1")
        with run_worker(cluster, disk):
            assert run_program(cluster, program) == "{18000000}"
