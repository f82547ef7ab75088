"""The modules that pickles reference and interpreters import, observed on a real cluster.

Clients and nodes of different versions exchange pickles, so these may name only ``raftd.tasks`` and ``raftd.errors``.
"""

from collections.abc import Iterator

import pytest

from tests.support.process_cluster import ProcessCluster, new_home
from tests.support.sdk_programs import run_python

AUDIT_HOOK = """
import os, sys

def record(event, args):
    if event == "pickle.find_class" and args[0].startswith("raft"):
        with open(os.path.join(os.path.dirname(__file__), "modules"), "a") as file:
            file.write(args[0] + "\\n")

sys.addaudithook(record)
"""
"""A ``sitecustomize`` that lists each module of ours that any process finds in a pickle."""

PLAIN_CALLS = """
import sys
from raftctl import Client, RaftExecutor

def has_sdk(*args):
    return "raftctl" in sys.modules

large = bytes(400_000)  # too large to send inline
with RaftExecutor(initializer=has_sdk) as executor:
    assert isinstance(executor.submit(divmod, 1, 0).exception(), ZeroDivisionError)
    results = [*executor.map(has_sdk, range(100)), *executor.map(has_sdk, [large, 1, 2], chunksize=2)]
with Client() as client:
    futures = [client.call(has_sdk), client.call(has_sdk, large)]
    futures.append(client.call(has_sdk, futures[0]))
    futures += client.map(has_sdk, [large, 1])
    futures += client.with_options(name="named").map(has_sdk, [large, 1])
    results += client.gather(futures)
print(set(results))
"""

NESTED_CALLS = """
from raftctl import BlobRef, Client, ClusterLost, Submission, TaskState, InvalidRequest, WaitTimedOut

def run(submission, timeout):
    with Client() as client:
        assert client.call(abs, -1).result() == 1
        return client.wait(client.submit(submission), timeout=timeout)[0]

with Client() as client:
    assert client.call(run, Submission("noop"), None).result().state is TaskState.SUCCEEDED
    # The delayed task cannot finish within a timeout of 0, so the call raises an SDK error.
    assert type(client.call(run, Submission("noop", delay=3600), 0).exception()) is WaitTimedOut
    values = [BlobRef("ab", 1), ClusterLost("lost"), InvalidRequest("wrong")]
    assert repr(client.call(list, values).result()) == repr(values)
"""

LATE_IMPORTS = """
import os, sys
from raftctl import Client

def list_late_imports():
    del os.environ["RAFTCTL_CLUSTER"]  # a remote client also compares package versions
    with Client() as client:
        loaded = set(sys.modules)
        assert client.gather(client.map(len, [bytes(400_000)])) == [400_000]
        assert isinstance(client.call(divmod, 1, 0).exception(), ZeroDivisionError)
    return [name for name in set(sys.modules) - loaded if name.startswith("raft")]

with Client() as client:
    print(client.call(list_late_imports).result())
"""

JOBLIB_BATCHES = """
import joblib, numpy, raftctl.joblib

array = numpy.memmap("array", mode="w+", shape=3)
with joblib.parallel_config(backend="raft"):
    [result] = joblib.Parallel()([joblib.delayed(numpy.flip)(array)])
assert result.filename == array.filename
"""


@pytest.fixture(scope="module")
def audited_cluster() -> Iterator[ProcessCluster]:
    with new_home() as home:
        (home / "audit").mkdir()
        (home / "audit/sitecustomize.py").write_text(AUDIT_HOOK)
        cluster = ProcessCluster("test", home, extra_path=(home / "audit",))
        cluster.run("cluster", "up", "-n", "1", "--slots", "1")
        yield cluster


def run_audited(cluster: ProcessCluster, program: str, *expected_modules: str) -> str:
    """Run a program and return its stdout. Its pickles must name the expected modules, and no internal ones."""
    log = cluster.home / "audit/modules"
    log.write_text("")
    stdout = run_python(cluster, "-c", program)
    modules = set(log.read_text().split())
    assert modules >= set(expected_modules)
    assert {module for module in modules if not module.startswith(("raftd.tasks.", "raftd.errors"))} == set()
    assert not [module for module in modules if module.count(".") > 2], "add it to raftd.tasks.pickled_names"
    return stdout


def test_plain_calls_and_maps_do_not_load_the_sdk(audited_cluster: ProcessCluster) -> None:
    modules = ("raftd.tasks.call_parts", "raftd.tasks.chunks", "raftd.tasks.map_input")
    assert run_audited(audited_cluster, PLAIN_CALLS, *modules) == "{False}\n"


def test_nested_call_pickles_reference_no_internal_modules(audited_cluster: ProcessCluster) -> None:
    run_audited(audited_cluster, NESTED_CALLS, "raftd.errors", "raftd.errors.futures")


def test_nested_calls_import_nothing_once_the_client_exists(audited_cluster: ProcessCluster) -> None:
    """After an in-place upgrade, a late import would requeue the parent task."""
    assert run_audited(audited_cluster, LATE_IMPORTS) == "[]\n"


@pytest.mark.requires(modules=("joblib", "numpy"))
def test_joblib_pickles_reference_no_internal_modules(audited_cluster: ProcessCluster) -> None:
    run_audited(audited_cluster, JOBLIB_BATCHES, "raftd.tasks.memmaps")
