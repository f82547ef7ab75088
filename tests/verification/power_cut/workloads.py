"""Client operations, which yield a promise for each acknowledgement, and the checks for those promises."""

import secrets
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from random import Random

from raftctl import Client, DataLost, Submission, Task, TaskState
from tests.support.process_cluster import COMMAND_TIMEOUT_S
from tests.verification.power_cut.ledger import LedgerFile, Promise

Workload = Callable[[Client, str], Iterator[Promise]]

WORKER_LABEL = "disk=worker"
DATA_SIZES = (40, 3000, 20_000, 300_000, 1_500_000)
"""From values that are stored in the log to blobs of several chunks."""
LARGE_PREFIX = "large"
LARGE_BYTES = 32 << 20
"""The data size for names with `LARGE_PREFIX`. Transferring it takes long enough for a cut."""
LINE_COUNTS = (10, 1000, 30_000)
MAX_STDIN_BYTES = 200_000
SHARED_INPUT = b"Every program reads this file, so nodes find it in their cache after a cut.\n" * 5000


def _data(name: str) -> bytes:
    random = Random(name)
    return random.randbytes(LARGE_BYTES if name.startswith(LARGE_PREFIX) else random.choice(DATA_SIZES))


def _stdin(name: str) -> bytes:
    return _data(name)[:MAX_STDIN_BYTES]


def _program_output(name: str) -> bytes:
    return _data(name) + SHARED_INPUT


def _line_count(name: str) -> int:
    return Random(name).choice(LINE_COUNTS)


def _call_arguments(name: str) -> list[bytes]:
    return [name.encode(), _data(name)]


def _wait_for_success(client: Client, task_id: str) -> Task:
    [task] = client.wait(task_id, timeout=COMMAND_TIMEOUT_S)
    assert task.state is TaskState.SUCCEEDED, f"{task_id} {task.state}: {task.reason}"
    return task


def submit_noop(client: Client, name: str) -> Iterator[Promise]:
    """Submit a task that does nothing."""
    task_id = client.submit(Submission("noop", name=name)).task_id
    yield Promise("task", name, task_id)
    task = _wait_for_success(client, task_id)
    yield Promise("success", name, task_id, len(task.attempts))


def run_with_files(client: Client, name: str) -> Iterator[Promise]:
    """Run a program with ``--in`` and ``--out`` files on the worker, and download its output."""
    directory = Path(name)
    directory.mkdir()
    (directory / "own").write_bytes(_data(name))
    (directory / "shared").write_bytes(SHARED_INPUT)
    submission = Submission(
        "shell",
        ("sh", "-c", f"cat {name}/own {name}/shared | tee out"),
        name=name,
        files=client.upload_files(directory / "own", directory / "shared"),
        outputs=("out",),
        require=WORKER_LABEL,
    )
    task_id = client.submit(submission).task_id
    yield Promise("files", name, task_id)
    yield Promise("stdout", name, task_id)
    task = _wait_for_success(client, task_id)
    yield Promise("success", name, task_id, len(task.attempts))
    client.download_files(task, directory)
    yield Promise("download", name)


def run_with_streams(client: Client, name: str) -> Iterator[Promise]:
    """Run a program that copies its stdin to a ``--stdout`` file."""
    submission = Submission("shell", ("cat",), name=name, stdin=_stdin(name), stdout=f"{name}/stdout")
    task_id = client.submit(submission).task_id
    yield Promise("streams", name, task_id)
    task = _wait_for_success(client, task_id)
    yield Promise("success", name, task_id, len(task.attempts))


def print_lines(client: Client, name: str) -> Iterator[Promise]:
    """Run a program whose output the nodes store."""
    task_id = client.submit(Submission("shell", ("seq", str(_line_count(name))), name=name)).task_id
    yield Promise("output", name, task_id)
    task = _wait_for_success(client, task_id)
    yield Promise("success", name, task_id, len(task.attempts))


def call_function(client: Client, name: str) -> Iterator[Promise]:
    """Run Python calls as a named map, which outlives its client."""
    futures = client.with_options(name=name).map(bytes.upper, _call_arguments(name))
    yield Promise("calls", name)
    client.gather(futures, timeout=COMMAND_TIMEOUT_S)


def put_blob(client: Client, name: str) -> Iterator[Promise]:
    """Store a named blob."""
    client.blobs.put(_data(name), name=name)
    yield Promise("blob", name)


WORKLOADS = (submit_noop, run_with_files, run_with_streams, print_lines, call_function, put_blob)


def run_workload(workload: Workload, client: Client, ledger_file: LedgerFile, name: str = "") -> None:
    """Run a workload once, by default under a new name, and record its promises."""
    for promise in workload(client, name or f"{workload.__name__}-{secrets.token_hex(4)}"):
        with ledger_file.update() as ledger:
            ledger.promises.append(promise)


def _audit_tasks(client: Client, promises: Sequence[Promise]) -> None:
    """Verify that the acknowledged tasks exist. Compare names too, because a lost task's id would be reused."""
    acknowledged = {(promise.task_id, promise.name) for promise in promises if promise.task_id}
    lost = acknowledged - {(task.task_id, task.name) for task in client.tasks()}
    assert not lost, f"{len(lost)} acknowledged tasks were lost: {sorted(lost)}"


def audit(client: Client, promises: Sequence[Promise]) -> None:
    """Verify the promises, waiting for unfinished tasks."""
    _audit_tasks(client, promises)
    for promise in promises:
        assert _is_kept(client, promise), f"broken: {promise}"


def _is_result_intact_or_reported_lost(client: Client, task_id: str, expected: bytes) -> bool:
    """A cut may lose a program's recent output, but never silently."""
    with suppress(DataLost):
        return client.result(_wait_for_success(client, task_id)) == expected
    return True


def _is_log_intact_or_reported_lost(client: Client, task_id: str, expected: bytes) -> bool:
    with suppress(DataLost):
        chunks = list(client.logs(task_id))
        if not any(chunk.gap_bytes for chunk in chunks):
            return b"".join(chunk.data for chunk in chunks) == expected
    print(f"the output of {task_id} is reported as lost")
    return True


def _is_kept(client: Client, promise: Promise) -> bool:
    name = promise.name
    match promise.kind:
        case "task":
            return _wait_for_success(client, promise.task_id).name == name
        case "success":
            task = client.task(promise.task_id)
            return task.state is TaskState.SUCCEEDED and len(task.attempts) == promise.attempt_count
        case "files":
            task = _wait_for_success(client, promise.task_id)
            return client.blobs.get(task.output_files["out"]) == _program_output(name)
        case "stdout":
            return _is_result_intact_or_reported_lost(client, promise.task_id, _program_output(name))
        case "download":
            return Path(name, "out").read_bytes() == _program_output(name)
        case "streams":
            _wait_for_success(client, promise.task_id)
            return Path(name, "stdout").read_bytes() == _stdin(name)
        case "output":
            lines = "".join(f"{number + 1}\n" for number in range(_line_count(name))).encode()
            checks = (_is_result_intact_or_reported_lost, _is_log_intact_or_reported_lost)
            return all(check(client, promise.task_id, lines) for check in checks)
        case "calls":
            results = client.gather(client.futures(name), timeout=COMMAND_TIMEOUT_S)
            return results == [argument.upper() for argument in _call_arguments(name)]
        case "blob":
            return client.blobs.get(name) == _data(name)
