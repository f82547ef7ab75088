"""``joblib.Parallel`` on a cluster, compared with its default backend, loky."""

from dataclasses import replace

import pytest

from tests.e2e.originals.compare import MUTE_EXIT_WARNING, PYTHON, ReferenceTool
from tests.support.process_cluster import ClusterFactory, ProcessCluster

_COMMON = """
import os, signal, sys, time, warnings
import joblib, numpy as np
from joblib import Parallel, delayed, parallel_config
def each(function, values, **options):
    return Parallel(n_jobs=2, **options)(delayed(function)(value) for value in values)
def mapped(shape=4, dtype=int, **options):
    return np.memmap("out.bin", dtype=dtype, mode="w+", shape=shape, **options)
def error_of(function, *args, **options):
    try: function(*args, **options)
    except BaseException as error: return error
def until(condition):
    from tests.support.waiting import wait_until
    wait_until(condition, 50, "the other process")
"""
LOKY = ReferenceTool(
    PYTHON,
    reference_prelude=f"{_COMMON}BACKEND = 'loky'",
    cluster_prelude=f"{_COMMON}import raftctl.joblib; BACKEND = 'raft'; parallel_config(BACKEND)",
)
_AS_IF_REMOTE = """
import msgspec
from raftctl.discovery.find import find_endpoints
parallel_config(BACKEND, cluster=msgspec.structs.replace(find_endpoints(None, None, None), state=None))
"""
REMOTE = replace(LOKY, cluster_prelude=LOKY.cluster_prelude + _AS_IF_REMOTE)

SAME = {
    "memmap": """
        def fill(out, i): out[i] = i + 1
        out = mapped()
        Parallel(2)(delayed(fill)(out, i) for i in range(4))
        print(out)
    """,
    "views of a memmap": """
        out = mapped((6, 4), offset=4104)
        views = [out[0], out[1:3, ::3], np.asarray(out)[3, 1:], out[4:, 1], out[:0]]
        each(lambda view: view.fill(view.size), views)
        print(out, each(lambda view: view.flush() or os.path.basename(view.filename), [out[1]]))
    """,
    "memmap in containers and closures": """
        from types import SimpleNamespace
        def main(out):
            each(lambda box: box["a"][0].array.fill(7), [{"a": [SimpleNamespace(array=out[:2])]}])
            each(lambda i: out.put(i, i), [2, 3])
            print(out)
        main(mapped())
    """,
    "global memmap with recreated file": """
        def fill(i): out[i] = i + 1
        for _ in range(3):
            out = mapped()
            each(fill, range(4))
            print(out)
            os.remove("out.bin")
    """,
    "returned memmap": """
        [out] = each(mapped, [4])
        [part] = each(lambda whole: whole[2:], [out])
        part[:] = 5
        print(out, type(part), part.mode)
    """,
    "memmaps of joblib.load and np.load": """
        joblib.dump({"a": np.zeros(3), "b": np.zeros((2, 3), order="F")}, "dump")
        np.save("c.npy", np.zeros(3))
        arrays = [*joblib.load("dump", mmap_mode="r+").values(), np.load("c.npy", mmap_mode="r+")]
        each(lambda array: array.put(1, 9), arrays)
        print(arrays)
    """,
    "read-only memmap": """
        mapped()[:] = 3
        data = np.memmap("out.bin", dtype=int, mode="r")
        print(each(sum, [data, data[::2]]), error_of(each, lambda array: array.fill(1), [data]))
    """,
    "copies of a memmap": """
        out = mapped()
        copies = [out.copy(), out[[0, 1]], np.memmap("out.bin", dtype=int, mode="c")]
        print(each(lambda array: array.fill(1) or array.tolist(), copies), copies, out)
    """,
    "warnings": """
        class ConvergenceWarning(UserWarning): pass
        each(lambda i: warnings.warn(f"not converged {i % 2}", ConvergenceWarning), range(4))
    """,
    "warning before an exception": "print(error_of(each, lambda x: int(np.float64(1) / x), [0]))",
    "warnings that a call handles": """
        def work(i):
            with warnings.catch_warnings(record=True) as caught:
                warnings.warn("caught")
            warnings.simplefilter("ignore")
            warnings.warn("ignored")
            return len(caught)
        print(each(work, [1]))
    """,
    "warning that cannot be pickled": """
        def work(i):
            class Odd(FutureWarning):
                def __init__(self, a, b): self.parts = a, b, (n for n in ())
                def __str__(self): return self.parts[0]
            warnings.warn(Odd("odd", 2))
            warnings.warn("old", DeprecationWarning)
        each(work, [1])
    """,
    "generators": """
        print(list(each(abs, range(-9, 0), return_as="generator")), each(abs, []))
        print(sorted(each(abs, range(-9, 0), return_as="generator_unordered")))
    """,
    "nested Parallel blocks": """
        with Parallel(2) as outer:
            print(each(abs, [-1]), outer([delayed(abs)(-2)]))
    """,
    "reuse after an exception": """
        with Parallel(2) as parallel:
            print(repr(error_of(parallel, [delayed(int)("x")])), parallel([delayed(int)("1")]))
    """,
    "sys.exit and a failing input": f"""{MUTE_EXIT_WARNING}
        print(repr(error_of(each, sys.exit, [3])))
        print(repr(error_of(each, abs, (1 / (9 - n) for n in range(20)))))
    """,
    "an exception stops running calls": """
        def work(fails):
            if fails:
                until(lambda: os.path.islink("pid"))
                raise KeyError(1)
            os.symlink(str(os.getpid()), "pid")
            signal.pause()
        print(repr(error_of(each, work, [False, True])))
        until(lambda: error_of(os.kill, int(os.readlink("pid")), 0))
        os.remove("pid")
    """,
    "timeout": "print(repr(error_of(each, time.sleep, [20], timeout=0.1)))",
    "n_jobs below one": """
        print(error_of(Parallel(0), []), max(2, joblib.effective_n_jobs(-2)) == max(2, joblib.effective_n_jobs() - 1))
    """,
    "one job and shared memory": """
        seen = []
        Parallel(1)([delayed(seen.append)(1)])
        each(seen.append, [2], require="sharedmem")
        print(seen)
    """,
    "print": "each(lambda text: print(text, flush=True), ['text'])",
    "batches": "print(each(abs, range(20), batch_size=3, pre_dispatch='1.5*n_jobs'))",
    "nested loops": "print(each(lambda n: each(lambda _: os.getpid(), range(n)) == [os.getpid()] * n, [2, 3]))",
    "initializer": """
        print(each(os.getenv, ["SEED"], initializer=lambda seed: os.environ.update(SEED=seed), initargs=("7",)))
    """,
    "Memory and wrapped functions": """
        import shutil
        cached = joblib.Memory("cache", verbose=0).cache(os.path.basename)
        cached("a/b")
        print(each(cached, ["c/d"]), cached.check_call_in_cache("c/d"))
        print(each(joblib.wrap_non_picklable_objects(lambda n: n + 1), [1]))
        shutil.rmtree("cache")
    """,
}

# (program, output with loky, output with a cluster)
LISTED = {
    "large array": (
        "print(each(lambda array: array.flags.writeable, [np.zeros(200_000)]))",
        "[False]",
        "[True]",
    ),
    "changed memmap with mode c": (
        "mapped(); data = np.memmap('out.bin', mode='c'); data[0] = 1; print(*each(sum, [data]))",
        "0",
        "1",
    ),
    "transposed memmap": (
        "data = mapped((2, 2)); data[0] = 1; print(*each(np.ndarray.tolist, [data.T]))",
        "[[1, 1], [0, 0]]",
        "[[1, 0], [1, 0]]",
    ),
    "no n_jobs": ("print(Parallel()([delayed(os.getpid)()]) == [os.getpid()])", "True", "False"),
    "prefer threads": ("seen = []; each(seen.append, [1], prefer='threads'); print(seen)", "[1]", "[]"),
    "crash": ("print(type(error_of(each, os._exit, [1])).__name__)", "TerminatedWorkerError", "TaskFailed"),
    "argument that cannot be pickled": (
        "print(type(error_of(each, id, [(n for n in ())])).__name__)",
        "PicklingError",
        "TypeError",
    ),
    "changed global variable": (
        "seen = []; print(max(each(lambda n: seen.append(n) or len(seen), range(200), batch_size=1)) > 1)",
        "False",
        "True",
    ),
    "filters": (
        "warnings.simplefilter('error'); print(error_of(each, warnings.warn, ['bad']))",
        "None",
        "bad",
    ),
}

_QUICK = ("views of a memmap", "returned memmap", "warning before an exception")


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name in _QUICK else pytest.mark.nightly) for name in SAME]
)
def test_backend_matches_loky(shared_pair: ProcessCluster, name: str) -> None:
    LOKY.assert_same(shared_pair, SAME[name])


@pytest.mark.nightly
@pytest.mark.parametrize("name", LISTED)
def test_known_difference(shared_pair: ProcessCluster, name: str) -> None:
    program, loky_output, cluster_output = LISTED[name]
    reference, actual = LOKY.run_both(shared_pair, program)
    assert (reference.exit_code, reference.stdout.strip()) == (0, loky_output), reference.stderr
    assert (actual.exit_code, actual.stdout.strip()) == (0, cluster_output), actual.stderr


@pytest.mark.nightly
def test_remote_cluster_accepts_read_only_memmap(shared_pair: ProcessCluster) -> None:
    REMOTE.assert_same(shared_pair, SAME["read-only memmap"])


@pytest.mark.parametrize(
    "name", ["memmap", pytest.param("global memmap with recreated file", marks=pytest.mark.nightly)]
)
def test_remote_cluster_rejects_writable_memmap(shared_pair: ProcessCluster, name: str) -> None:
    reference, actual = REMOTE.run_both(shared_pair, SAME[name])
    assert (reference.exit_code, actual.exit_code, actual.stdout) == (0, 1, "")
    assert "InvalidArguments: calls cannot write to memmap ./out.bin" in actual.exception
    assert "mode='r'" in actual.stderr
    assert "spawn" not in actual.stderr


@pytest.mark.nightly
def test_inner_max_num_threads_is_rejected(shared_pair: ProcessCluster) -> None:
    """The option has no effect in an interpreter that has already loaded its numeric libraries."""
    reference, actual = LOKY.run_both(shared_pair, "parallel_config(BACKEND, inner_max_num_threads=3)")
    assert (reference.exit_code, actual.exit_code) == (0, 1)
    assert "does not accept setting the inner_max_num_threads" in actual.exception


@pytest.mark.nightly
def test_n_jobs_limits_concurrency(cluster: ClusterFactory) -> None:
    program = """
        def work(i):
            os.mkdir(f"running/{i}")
            sum(range(10_000_000))
            count = len(os.listdir("running"))
            os.rmdir(f"running/{i}")
            return count
        os.mkdir("running")
        print(max(each(work, range(8), pre_dispatch="all")) <= 2)
    """
    LOKY.assert_same(cluster(1, "--slots", "4"), program)


@pytest.mark.ci
def test_short_calls_are_batched_without_per_call_options(shared_pair: ProcessCluster) -> None:
    program = """
        from raftd.tasks.context import current_context
        raftctl.joblib.RaftBackend.MIN_IDEAL_BATCH_DURATION = 1e6  # every call counts as short, on any machine
        def count_tasks(values=range(12), **options):
            return len(set(each(lambda _: current_context().task_id, values, **options)))
        # Two of these arguments exceed the threshold of the large-call warning, but no single call does.
        print(count_tasks(bytes(600_000) for _ in range(20)) < 20, count_tasks(timeout=600))
        for option in ({"retries": 1}, {"limits": {"database": 2}}):
            with parallel_config(BACKEND, **option):
                print(count_tasks(), count_tasks(batch_size=6, pre_dispatch="all"))
    """
    result = LOKY.run_on_cluster(shared_pair, program)
    assert (result.stdout.splitlines(), result.stderr) == (["True 12", "12 2", "12 2"], "")
