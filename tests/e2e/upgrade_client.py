"""The client program of ``test_upgrade.py``. It runs under both versions, so it uses only the public API.

Usage: ``python upgrade_client.py STEP...``, where each step is a function of this module.
"""

import os
import pickle
import subprocess
import sys
import tempfile
import time
from concurrent.futures import wait
from pathlib import Path

import raftctl
from raftctl import Client, RaftExecutor

EXPECTED_FAILURE = "expected-failure"
"""The name of the only tasks that may fail."""

LARGE = 1_500_000  # bytes; too large for the log and for an inline result
SQUARES = [number * number for number in range(8)]


def _square(number: int) -> int:
    return number * number


def _raise_sdk_error() -> None:
    raise raftctl.InvalidRequest("on purpose", "a hint")


def _submit_from_task() -> int:
    with raftctl.RaftExecutor() as executor:
        return executor.submit(abs, -7).result()


def _submit_after_install(directory: Path, number: int) -> int:
    with raftctl.RaftExecutor() as executor:
        assert executor.submit(abs, -1).result() == 1
        (directory / f"parent-{number}").touch()
        subprocess.check_call(["sh", "-c", "until [ -f installed ]; do sleep 0.1; done"], cwd=directory)
        return executor.submit(_square, number).result()


def _raftctl(*arguments: str, cwd: str | None = None) -> str:
    return subprocess.check_output([sys.executable, "-m", "raftctl", *arguments], cwd=cwd, text=True)


def programs() -> None:
    """Run a job array with input and output files."""
    with tempfile.TemporaryDirectory() as directory:
        data = os.urandom(10_000)
        Path(directory, "input").write_bytes(data)
        _raftctl("run", "--array=0-1", "--in=input", "--out=*.out", "cp", "input", "{}.out", cwd=directory)
        assert [path.read_bytes() for path in Path(directory).rglob("*.out")] == [data] * 2


def calls() -> None:
    """Run every kind of call whose pickle refers to raftd or raftctl."""
    data = os.urandom(LARGE)
    with RaftExecutor(2, initializer=os.putenv, initargs=("INITIALIZED", "1")) as executor:
        task_ids = list(executor.map(os.getenv, ["RAFTD_TASK_ID"] * 100))
        assert 1 < len(set(task_ids)) < len(task_ids) == 100, "short calls share tasks"
        assert list(executor.map(_square, range(8), chunksize=3)) == SQUARES
        assert executor.submit(bytes.upper, data).result() == data.upper()
    with Client() as client:
        assert client.call(repr, client.call(_square, 3)).result() == "9"
        futures = client.with_options(name="sizes").map(len, [data, b""])
        assert [future.result() for future in futures] == [LARGE, 0]
        failing = client.with_options(name=EXPECTED_FAILURE)
        error = failing.call(divmod, 1, 0).exception()
        assert isinstance(error, ZeroDivisionError), error
        error = failing.call(_raise_sdk_error).exception()
        assert isinstance(error, raftctl.InvalidRequest), error
        assert error.hint == "a hint"


def batches() -> None:
    """Run joblib batches, one of them with a memory-mapped array."""
    import joblib  # type: ignore[import-untyped]  # joblib has no types
    import numpy as np

    import raftctl.joblib  # noqa:F401  # registers the backend

    with tempfile.NamedTemporaryFile() as file, joblib.parallel_config(backend="raft", n_jobs=2):
        mapped = np.memmap(file.name, mode="w+", shape=(5,))
        assert joblib.Parallel()(map(joblib.delayed(len), [mapped, "ab"])) == [5, 2]


def lazy_imports() -> None:
    """Use the features whose modules a slot imports only on demand: projects and memory limit errors."""
    with tempfile.TemporaryDirectory() as project:
        Path(project, "requirements.txt").touch()
        with RaftExecutor(project=project) as executor:
            assert "requirements.txt" in executor.submit(os.listdir).result()
    with RaftExecutor(name=EXPECTED_FAILURE, mem="1M") as executor:
        error = executor.submit(time.sleep, 600).exception()
        assert "mem=" in str(error), error


def nested() -> None:
    """Use the SDK inside a task."""
    with RaftExecutor() as executor:
        assert executor.submit(_submit_from_task).result() == 7


def parents() -> None:
    """Run a call on each member that makes a nested call once the file ``installed`` exists."""
    with Client() as client:
        members = [node.name for node in client.status().nodes if node.role == "voter"]
        futures = []
        for number, name in enumerate(members):
            client.admin.set_labels(name, labels={"member": name})
            on_member = client.with_options(name="parent", require={"member": name})
            futures.append(on_member.call(_submit_after_install, Path.cwd(), number))
        assert [future.result() for future in futures] == SQUARES[: len(members)]


def enqueue() -> None:
    """Submit work that stays queued until a node has the label ``gate=open``."""
    _raftctl("run", "-d", "--name=queued-program", "--require=gate=open", "echo", "done")
    with Client() as client:
        gated = client.with_options(require={"gate": "open"})
        large = gated.with_options(name="queued-call").call(len, bytes(LARGE))
        small = gated.with_options(name="queued-nested").call(_submit_from_task)
        gated.with_options(name="queued-map").map(_square, range(8))
        while not (large.task_id and small.task_id):  # closing drops calls that were not accepted yet
            assert not wait([large, small], timeout=0.05).done


def collect() -> None:
    """Check the results of ``enqueue``."""
    with Client() as client:
        assert client.result("queued-program") == b"done\n"
        assert pickle.loads(client.result("queued-call")) == LARGE
        assert pickle.loads(client.result("queued-nested")) == 7
        assert [future.result() for future in client.futures("queued-map")] == SQUARES


def background_jobs() -> None:
    """Enqueue and collect a job, which works in any format. Requires a 1.1 client."""
    with Client() as client:
        assert client.future(client.enqueue(_square, 3)).result() == 9


def keyed_job() -> None:
    """Repeat a job's request id, which requires format 9."""
    with Client() as client:
        keyed = client.with_options(request_id="key")
        assert keyed.enqueue(_square, 3).task_id == keyed.enqueue(_square, 3).task_id


def keyed_job_is_rejected() -> None:
    """Check that `keyed_job` fails clearly before the format switch."""
    try:
        keyed_job()
    except raftctl.IncompatibleVersion:
        return
    raise AssertionError("the request id was accepted")


def _retry_with_file(*, is_supported: bool) -> None:
    with tempfile.TemporaryDirectory() as directory, Client() as client:
        path = Path(directory, "input")
        path.write_text("old")
        # The dependency keeps the task pending until it is cancelled.
        gate = client.submit(raftctl.Submission("noop", delay=3600)).task_id
        files = client.upload_files(path)
        task_id = client.submit(
            raftctl.Submission("shell", ("cat", "input"), files=files, after=f"{gate}:any")
        ).task_id
        client.cancel(task_id)
        client.cancel(gate)
        path.write_text("new")
        try:
            client.retry(task_id, files=client.upload_files(path))
        except raftctl.IncompatibleVersion:
            assert not is_supported
            client.retry(task_id)
        else:
            assert is_supported
        assert client.result(task_id) == (b"new" if is_supported else b"old")
        client.purge(gate)


def retry_with_file() -> None:
    """Replace an upload in a retry, which requires format 9."""
    _retry_with_file(is_supported=True)


def retry_with_file_is_rejected() -> None:
    """Check that `retry_with_file` fails clearly before the format switch, and that a plain retry works."""
    _retry_with_file(is_supported=False)


def load() -> None:
    """Keep calls and programs running through one connection until the file ``stop`` exists."""
    with Client() as client:
        while not Path("stop").exists():
            futures = client.map(_square, range(8))
            program = client.submit(raftctl.Submission("shell", ("sh", "-c", "sleep 1; echo done")))
            assert [future.result() for future in futures] == SQUARES
            assert client.result(program.task_id) == b"done\n"
            Path(f"working-{os.getpid()}").touch()


if __name__ == "__main__":
    for step in sys.argv[1:]:
        globals()[step]()
