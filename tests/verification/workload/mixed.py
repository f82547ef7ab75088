"""Mixed workload: files, stdout, calls, pools, checkpoints, retries, pauses, a schedule and backups, under faults.

Each activity runs in its own thread at a fixed rate. Timeouts outlast every fault, so any error is a violation,
except where the SDK leaves retries to its caller: backups, pauses and resumes.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
import traceback
from collections import Counter, deque
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

from raftctl import AsyncClient, Client
from raftctl.client import models
from raftctl.client.models import TaskState
from raftctl.client.submission import Submission
from raftd.base.digests import digest_of
from raftd.base.formats import FORMAT
from raftd.errors import BlobNotFound, OutcomeUnknown, RaftdError, Unavailable
from tests.raftd.backup.contents import read_contents
from tests.support.process_cluster import ProcessCluster
from tests.support.sdk_programs import remote_environment
from tests.support.waiting import wait_until
from tests.verification.workload import checkpoints, functions, ledger, pool_program
from tests.verification.workload.checker import STDOUT, OnlineChecker, Sample
from tests.verification.workload.functions import TIMEOUT_S
from tests.verification.workload.history import (
    CANCEL,
    FAULT,
    MAP,
    READ,
    RESULT,
    RETRY,
    SUBMIT,
    WATCH,
    History,
    TaskView,
)
from tests.verification.workload.nemesis import LONG_LIVED_MEMBER, WORKER, MixedNemesis
from tests.verification.workload.observer import Observer

CONFIG = """
snapshot_entries = 2000
snapshot_catchup_entries = 500
segment_bytes = 1048576
output_retention_bytes = 4194304
"""
"""Node configuration. With the defaults, the Raft log and task logs would keep growing for much of an hour."""
OWNERS = ("ada", "bob")
SIZES_BYTES = (100, 20_000, 3_000, 200_000, 1_100_000, 0, 60_000)
"""The largest is just too large for a pack. It dominates a backup, which must fit between faults on a slow machine."""
STDOUT_LINE_COUNTS = (150_000, 1_000, 75_000)
"""At about 20 bytes per line, the first and last exceed a log's limit of 1 MiB. None fits in the task record."""
UNDECLARED_FILE_COUNTS = (3, 120)
"""Over 100 files are stored as one archive."""
LANES = 3
"""Maximum number of concurrent two-task pipelines per owner."""
WORKER_LANES = 2
"""Lanes pinned to the worker. With only a random share of tasks, its disk usage would vary by 10% without a leak."""
MAP_COUNT = 50
ARRAY_FILE_COUNT = 2_000
ARRAY_TIMEOUT_S = 900
"""The array saturates two cores for about ten minutes, and the other activities fall behind. It therefore runs only at
the start: the growth checks need equal load in the last two quarters."""
PAUSE_S = 15.0
PLANNED_FAILURES = {
    "raising-parent": TaskState.FAILED,
    "cancelled-parent": TaskState.CANCELLED,
    functions.square.__name__: TaskState.CANCELLED,  # a fault can end any parent's attempt
    "broken-producer": TaskState.FAILED,
    "blocked-consumer": TaskState.CANCELLED,
    "timed-out": TaskState.FAILED,
}
"""By task name, because the watch can report a task before its submitter knows the id."""
REQUIRED_COUNTS = (
    "scheduled runs",
    "pipelines",
    "fixed pipelines",
    "raised timeouts",
    "file arrays",
    "tasks with undeclared files",
    "tasks with large stdout",
    "pools with files",
    "named maps",
    "background jobs",
    "large background jobs",
    "tasks with checkpoint objects",
    "tasks with checkpoint files",
    "succeeded parents",
    "failed parents",
    "cancelled parents",
    "job pauses",
    "backups",
)
LONG_RUN_S = 900
LONG_RUN_COUNTS = ("resumed attempts", "checkpoints checked in backups", "discarded pool edits")
"""Required only in a run of `LONG_RUN_S`, because they depend on where and when the faults strike."""


@dataclass(frozen=True, slots=True)
class MixedReport:
    """A run's statistics and violations."""

    lines: tuple[str, ...]
    failures: tuple[str, ...]

    def __str__(self) -> str:
        return "\n".join([*self.lines, f"{len(self.failures) or 'no'} violations", *self.failures[:20]])


class MixedRun:
    """One run on five members and a worker, retaining tasks, blobs and request ids for `retention_s`."""

    def __init__(
        self, cluster: ProcessCluster, directory: Path, seed: int, duration_s: float, retention_s: int
    ) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self._cluster = cluster
        self._seed = seed
        self._duration_s = duration_s
        self._retention_s = retention_s
        self._ledger = directory / "ledger"
        self._journal = directory / "checkpoints"
        self._journal.touch()
        self._history = History(directory / "history.jsonl")
        self._checker = OnlineChecker(self._on_violation)
        self._observer = Observer(cluster, directory, self._on_violation)
        self._started_s = time.monotonic()
        self._stopping = threading.Event()
        self._failures: list[str] = []
        self._backup_failures: dict[str, list[tuple[int, str]]] = {}  # error type -> (iteration, message)
        self._samples: list[Sample] = []
        self._tokens: dict[str, str] = {}
        self._submitted_at_s: dict[str, float] = {}  # by task id
        self._outputs: dict[str, dict[str, str]] = {}  # task id -> output name -> expected digest
        # By lane: a fault stalls reads, so a single thread would fall behind until its tasks had expired.
        self._to_reread: list[deque[tuple[float, Callable[[], None]]]] = [deque() for _ in OWNERS * LANES]

    def run(self) -> MixedReport:
        """Run the workload under fault injection and return the report."""
        os.environ["XDG_STATE_HOME"] = str(self._cluster.home)  # new clients find the current members there
        settings = ("task_retention_ms", "blob_retention_ms", "request_retention_ms")
        self._cluster.run("settings", *(f"{name}={self._retention_s * 1000}" for name in settings))
        self._cluster.run("node", "label", WORKER, "lanes=yes")
        with contextlib.closing(self._observer), self._guard("the run"), self._client() as operator:
            wait_until(
                lambda: self._cluster.json("version")["format"] == FORMAT,
                TIMEOUT_S,
                "the format has switched",
            )
            self._tokens = {name: operator.admin.invite(name, "submitter") for name in OWNERS}
            with self._client(OWNERS[0]) as first, self._client(OWNERS[1]) as second:
                asyncio.run(self._watch_during(partial(self._run_activities, operator, first, second)))
            retained = list(operator.tasks())
            for task in retained:
                self._observe_task(task)
            self._checker.count("tasks retained", len(retained))
        self._checker.finish(ledger.load(self._ledger))
        self._checker.check_checkpoints(self._journal.read_text())
        self._checker.check_coverage(REQUIRED_COUNTS)
        if self._duration_s >= LONG_RUN_S:
            self._checker.check_coverage(LONG_RUN_COUNTS)
        return self._report()

    def _run_activities(self, operator: Client, first: Client, second: Client) -> None:
        schedule = first.submit(self._build_submission("true", name="tick", cron="*/5 * * * * *"))
        nemesis = MixedNemesis(self._cluster, self._seed, self._history, self._leader, self._stopping)
        steps: list[tuple[str, float, Callable[[int], None]]] = [
            ("faults", 5, lambda _: nemesis.run()),  # returns early only after a violation
            ("samples", 5, self._sample),
            ("progress", 60, lambda _: self._log(f"{self._summary()}, {len(self._failures)} violations")),
            ("map", 20, self._run_named_map),
            ("undeclared files", 25, partial(self._run_undeclared_files, first)),
            ("large stdout", 25, partial(self._run_large_stdout, second)),
            ("pool", 50, self._run_pool),
            ("pause", 40, partial(self._pause, second)),
            ("backup", 60, partial(self._backup, operator)),
            ("background job", 20, partial(self._run_background_job, operator, first)),
            ("checkpoint object", 27, partial(self._run_checkpointing_task, first, as_files=False)),
            ("checkpoint files", 31, partial(self._run_checkpointing_task, second, as_files=True)),
            ("successful parent", 70, partial(self._run_successful_parent, second)),
            ("raising parent", 80, partial(self._run_raising_parent, second)),
            ("cancelled parent", 90, partial(self._run_cancelled_parent, second)),
            ("fix", 45, partial(self._fix_pipeline, first)),
            ("timeout", 45, partial(self._raise_timeout, second)),
            ("file array", self._duration_s, partial(self._run_file_array, operator)),
        ]
        for lane, client in enumerate((first, second) * LANES):
            steps.append((f"files {lane}", 8, partial(self._run_pipeline, client, lane)))
            steps.append((f"rereads {lane}", 1, partial(self._reread, lane)))

        threads = [threading.Thread(target=self._repeat, args=step, daemon=True) for step in steps]
        self._started_s = time.monotonic()
        for thread in threads:
            thread.start()
        self._stopping.wait(self._duration_s)
        self._stopping.set()
        for thread, (name, _, _) in zip(threads, steps, strict=True):
            thread.join(2 * TIMEOUT_S)
            assert not thread.is_alive(), f"thread {name!r} did not exit"

        first.cancel(schedule.task_id)
        self._cluster.run("cluster", "wait", "--for", "idle", "--timeout", "120s")
        nemesis.wait_until_healthy()
        assert not operator.status().lost_blobs, "blobs are lost"

    def _repeat(self, name: str, period_s: float, step: Callable[[int], None]) -> None:
        """Call `step` once per period, catching up after a fault so that every quarter of the run has equal load."""
        for iteration in range(math.ceil(self._duration_s / period_s)):
            if self._stopping.wait(max(0.2, iteration * period_s - self._now_s())):
                return
            with self._guard(f"{name}, round {iteration}"):
                step(iteration)

    # --- activities ---------------------------------------------------------------------------------------------------

    def _run_pipeline(self, client: Client, lane: int, iteration: int) -> None:
        """Upload a file and pass it through a two-task pipeline. Each task appends its id."""
        size = SIZES_BYTES[(lane + iteration) % len(SIZES_BYTES)]
        data = Random(f"{self._seed}/{lane}/{iteration}").randbytes(size)
        path = self._cluster.home / f"input-{lane}"
        path.write_bytes(data)
        [digest] = client.upload_files(path).values()
        body = "sleep {}; (cat {}; echo $RAFTD_TASK_ID) >{}"
        sleep_s = 8 if (lane + iteration) % 20 == 19 else 0.5  # some programs outlast a lease
        submit = partial(self._submit, client, require={"lanes": "yes"} if lane < WORKER_LANES else {})
        producer = submit(body.format(sleep_s, "a", "b"), files={"a": digest}, outputs=("b",))
        consumer = submit(body.format(0, "b", "c"), inputs=(f"{producer.task_id}:b",), outputs=("c",))
        for task_id, name in ((producer.task_id, "b"), (consumer.task_id, "c")):
            [task] = client.wait(task_id, timeout=TIMEOUT_S, on_finished=self._observe_task)
            assert task.owner == OWNERS[lane % len(OWNERS)], f"wrong owner: {task}"
            data += f"{task_id}\n".encode()
            self._outputs[task_id] = {name: digest_of(data)}
            self._read_twice(lane, partial(self._read, client, task_id, name, data))
        self._checker.count("pipelines")

    def _fix_pipeline(self, client: Client, iteration: int) -> None:
        """Let a pipeline's first task fail, and retry it with a corrected script."""

        def upload_script(text: str) -> dict[str, str]:
            path = self._cluster.home / "script"
            path.write_text(text)
            [digest] = client.upload_files(path).values()
            return {"script": digest}

        broken = upload_script(f"echo broken {iteration}; exit 1")
        producer = self._submit(
            client, "sleep 0.5; sh script >b", name="broken-producer", files=broken, outputs=("b",)
        ).task_id
        if iteration % 2:  # the consumer is then cancelled on submission
            self._wait_for(client, producer, TaskState.FAILED)
        consumer = self._submit(
            client, "cat b >c", name="blocked-consumer", inputs=(f"{producer}:b",), outputs=("c",)
        ).task_id
        self._wait_for(client, producer, TaskState.FAILED)
        self._wait_for(client, consumer, TaskState.CANCELLED)

        [requeued] = client.retry(producer, files=upload_script(f"echo fixed {iteration}"))
        self._record(RETRY, producer, requeued_count=requeued.requeued_count)
        assert requeued.requeued_count == 2, f"the retry did not requeue both tasks: {requeued}"
        data = f"fixed {iteration}\n".encode()
        for task_id, name in ((producer, "b"), (consumer, "c")):
            self._wait_for(client, task_id, TaskState.SUCCEEDED)
            self._outputs[task_id] = {name: digest_of(data)}
            self._read(client, task_id, name, data)
        self._checker.count("fixed pipelines")

    def _raise_timeout(self, client: Client, iteration: int) -> None:
        """Let a task time out, and retry it with a longer run timeout or none."""
        # Without the gate, the first attempt could finish while its node is frozen.
        gate = self._cluster.home / f"gate-{iteration}"
        body = f"until [ -e '{gate}' ]; do sleep 1; done; sleep 3"
        task_id = self._submit(client, body, name="timed-out", run_timeout=1).task_id
        self._wait_for(client, task_id, TaskState.FAILED)
        gate.touch()

        run_timeout_s = 600 if iteration % 2 else 0
        [requeued] = client.retry(task_id, run_timeout=run_timeout_s)
        self._record(RETRY, task_id, requeued_count=requeued.requeued_count)
        task = self._wait_for(client, task_id, TaskState.SUCCEEDED)
        assert task.run_timeout_ms == 1000 * run_timeout_s, f"wrong run timeout: {task}"
        self._checker.count("raised timeouts")

    def _run_file_array(self, client: Client, iteration: int) -> None:
        """Run an array in which each task appends its id to its own input file."""
        directory = self._cluster.home / f"array-{iteration}"
        directory.mkdir()
        contents = [f"{self._seed}/{iteration}/{index}\n".encode() for index in range(ARRAY_FILE_COUNT)]
        for index, data in enumerate(contents):
            (directory / str(index)).write_bytes(data)
        files = client.upload_files(directory / "{}", array=range(ARRAY_FILE_COUNT))
        body = "(cat {}; echo $RAFTD_TASK_ID) >b"
        job = self._submit(client, body, array=range(ARRAY_FILE_COUNT), files=files, outputs=("b",))
        inputs = dict(zip(job.task_ids, contents, strict=True))

        def check(task: models.Task) -> None:
            self._observe_task(task)
            digest = digest_of(inputs.pop(task.task_id) + f"{task.task_id}\n".encode())
            assert task.output_files["b"].digest == digest, f"wrong output file: {task}"
            self._outputs[task.task_id] = {"b": digest}  # the next backup must contain it

        client.wait(job.task_ids, timeout=ARRAY_TIMEOUT_S, on_finished=check)
        assert not inputs, f"{len(inputs)} tasks of {job.job_id} were not reported"
        self._checker.count("file arrays")

    def _run_undeclared_files(self, client: Client, iteration: int) -> None:
        """Run a program without ``outputs``, which must return exactly the files that it creates or changes."""
        data = Random(f"{self._seed}/undeclared/{iteration}").randbytes(
            SIZES_BYTES[iteration % len(SIZES_BYTES)]
        )
        path = self._cluster.home / "undeclared-input"
        path.write_bytes(data)
        [digest] = client.upload_files(path).values()
        count = UNDECLARED_FILE_COUNTS[iteration % len(UNDECLARED_FILE_COUNTS)]
        body = (
            "mkdir parts __pycache__; touch __pycache__/skipped; "
            "echo $RAFTD_FENCING_TOKEN | tee -a changed >.hidden; "
            f"for n in $(seq {count}); do echo $n $RAFTD_TASK_ID >parts/$n; done; sleep 2"
        )
        files = {"changed": digest, "unchanged": digest}
        task_id = self._submit(client, body, files=files, no_keep=False).task_id
        task = self._wait_for(client, task_id, TaskState.SUCCEEDED)
        assert task.uncollected, f"the files are not kept until they are collected: {task}"
        token = f"{task.attempts[-1].fencing_token}\n".encode()
        expected = {f"parts/{number}": f"{number} {task_id}\n".encode() for number in range(1, count + 1)}
        expected |= {"changed": data + token, ".hidden": token}
        self._outputs[task_id] = {name: ref.digest for name, ref in task.output_files.items()}

        def download() -> None:
            with tempfile.TemporaryDirectory(dir=self._cluster.home) as directory:
                client.download_files(task_id, directory)
                self._checker.check_directory(task_id, expected, _read_directory(Path(directory)))

        self._read_twice(iteration % len(self._to_reread), download)
        self._checker.count("tasks with undeclared files")

    def _run_large_stdout(self, client: Client, iteration: int) -> None:
        """Run a program that pauses halfway through its stdout. Each line names the attempt that printed it."""
        count = STDOUT_LINE_COUNTS[iteration % len(STDOUT_LINE_COUNTS)]
        seq = 'seq -f "$RAFTD_FENCING_TOKEN %012.0f"'
        body = f"{seq} {count // 2}; sleep 2; {seq} {count // 2 + 1} {count}"
        task_id = self._submit(client, body, no_keep=False).task_id
        token = str(self._wait_for(client, task_id, TaskState.SUCCEEDED).attempts[-1].fencing_token)

        def compute_stdout() -> bytes:
            return "".join(f"{token} {number:012}\n" for number in range(1, count + 1)).encode() + b"done\n"

        def read() -> None:
            actual = client.result(task_id, timeout=TIMEOUT_S)
            self._checker.check_file(f"{task_id}:{STDOUT}", compute_stdout(), actual)

        self._outputs[task_id] = {STDOUT: digest_of(compute_stdout())}
        self._read_twice(iteration % len(self._to_reread), read)
        self._checker.count("tasks with large stdout")

    def _run_pool(self, iteration: int) -> None:
        """Run a pool script that edits files and appends to a log. As a remote client, it gets private copies."""
        home = self._cluster.home / f"pool-{iteration}"
        directory, journal = home / "project", home / "journal"
        (directory / "data").mkdir(parents=True)
        (directory / "log").touch()
        inputs = {
            str(size): Random(f"{self._seed}/pool/{iteration}/{size}").randbytes(size) for size in SIZES_BYTES
        }
        for name, data in inputs.items():
            (directory / "data" / name).write_bytes(data)
        script = Path(shutil.copy(pool_program.__file__, directory))
        expected = pool_program.compute_files(inputs) | {script.name: script.read_bytes()}

        result = subprocess.run(
            [sys.executable, script.name, str(journal)],
            cwd=directory,
            env=remote_environment(self._cluster, home) | {"PYTHONPATH": ""},  # or it sends the checkout
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=len(pool_program.PASSES) * TIMEOUT_S,
            check=False,
        )
        assert result.returncode == 0, f"the pool script exited with {result.returncode}: {result.stderr}"
        actual = _read_directory(directory)
        actual["log"] = b"".join(sorted(actual["log"].splitlines(keepends=True)))
        self._checker.check_directory(home.name, expected, actual)
        edits = journal.read_text().splitlines()
        self._checker.count("discarded pool edits", len(edits) - len(set(edits)))
        self._checker.count("pools with files")
        shutil.rmtree(home)

    def _read_twice(self, lane: int, read: Callable[[], None]) -> None:
        """Read now, and again after further faults, but before the task expires."""
        read()
        self._to_reread[lane].append((self._now_s() + self._retention_s / 3, read))

    def _read(self, client: Client, task_id: str, name: str, expected: bytes) -> None:
        actual: bytes | Exception
        try:
            task = client.task(task_id)
            self._observe_task(task)
            actual = client.blobs.get(task.output_files[name].digest)
        except RaftdError as error:
            actual = error
        self._record(RESULT, f"{task_id}:{name}", correct=actual == expected, size_bytes=len(expected))
        self._checker.check_file(f"{task_id}:{name}", expected, actual)

    def _reread(self, lane: int, _: int) -> None:
        queue = self._to_reread[lane]
        while queue and queue[0][0] <= self._now_s():
            _due_s, read = queue.popleft()
            read()
            self._checker.count("rereads")

    def _run_named_map(self, iteration: int) -> None:
        """Start a named map, close the client, and gather the results with a new client."""
        owner = OWNERS[iteration % len(OWNERS)]
        name = f"map-{iteration}"
        numbers = range(iteration, iteration + MAP_COUNT)
        commands = [f"sleep 0.2; echo {value}" for value in numbers]
        with self._client(owner) as client:
            client.with_options(name=name).map(subprocess.getoutput, commands)[0].result(TIMEOUT_S)
        with self._client(owner) as client:
            results = client.gather(client.futures(name), timeout=TIMEOUT_S)
        assert results == list(map(str, numbers)), f"wrong results of {name}: {results}"
        self._record(MAP, name)
        self._checker.count("named maps")

    def _run_background_job(self, operator: Client, invited: Client, iteration: int) -> None:
        """Enqueue a job with a key. Another client repeats the request and reads the value."""
        # Only the operator's client passes blobs as files, so the two swap roles.
        sender, reader = (invited, operator) if iteration % 2 else (operator, invited)
        is_large = iteration % 3 == 0
        key = f"job-{iteration}"
        data = Random(f"{self._seed}/{key}").randbytes(max(SIZES_BYTES) if is_large else 100)

        def enqueue(client: Client) -> models.Accepted:
            caller = client.with_options(owner=OWNERS[0], request_id=key)
            return caller.enqueue(functions.reverse, str(self._ledger), data)

        task_id = self._track(partial(enqueue, sender)).task_id
        repeat = enqueue(reader)
        assert (repeat.task_id, repeat.duplicate) == (task_id, True), f"{key} is {task_id}, but also {repeat}"
        value = reader.future(task_id, owner=OWNERS[0]).result(TIMEOUT_S)
        assert value == data[::-1] + task_id.encode(), f"wrong value of {task_id}: {value!r:.80}"
        self._wait_for(sender, task_id, TaskState.SUCCEEDED)
        self._checker.count("background jobs")
        self._checker.count("large background jobs", int(is_large))

    def _run_checkpointing_task(self, client: Client, _: int, *, as_files: bool) -> None:
        """Run a task that saves after every step. Only faults interrupt it."""
        caller = client.with_options(cwd="private") if as_files else client
        arguments = str(self._ledger), str(self._journal), as_files
        task_id = self._track(lambda: caller.enqueue(checkpoints.run_steps, *arguments)).task_id
        value = client.future(task_id).result(TIMEOUT_S)
        assert value == checkpoints.compute_steps(task_id)[-1], f"wrong value of {task_id}: {value!r:.80}"
        task = self._wait_for(client, task_id, TaskState.SUCCEEDED)
        assert task.checkpoint is None, f"a successful task kept its checkpoint: {task}"
        self._checker.count(f"tasks with checkpoint {'files' if as_files else 'objects'}")

    def _run_successful_parent(self, client: Client, iteration: int) -> None:
        numbers = range(iteration, iteration + 3)
        task_id = self._track(
            lambda: client.enqueue(functions.gather_squares, str(self._ledger), numbers)
        ).task_id
        values = client.future(task_id).result(TIMEOUT_S)
        assert values == [number**2 for number in numbers], f"wrong values of {task_id}: {values}"
        self._check_parent(client, task_id, TaskState.SUCCEEDED)

    def _run_raising_parent(self, client: Client, _: int) -> None:
        caller = client.with_options(name="raising-parent")
        task_id = self._track(
            lambda: caller.enqueue(functions.abandon_calls, 2.0), must_succeed=False
        ).task_id
        error = client.future(task_id).exception(TIMEOUT_S)
        assert str(error) == functions.PLANNED_ERROR, f"wrong error of {task_id}: {error!r}"
        self._check_parent(client, task_id, TaskState.FAILED)

    def _run_cancelled_parent(self, client: Client, _: int) -> None:
        caller = client.with_options(name="cancelled-parent")
        enqueue = partial(caller.enqueue, functions.abandon_calls, functions.UNTIL_CANCELLED_S)
        task_id = self._track(enqueue, must_succeed=False).task_id

        def has_started_call() -> bool:
            self._stopping.wait(0.5)  # frequent listings would add to the load
            return any(call.attempts for call in _list_calls(client, task_id))

        try:
            wait_until(has_started_call, TIMEOUT_S, f"a call of {task_id} starts")
        finally:
            client.cancel(task_id)
            self._record(CANCEL, task_id)
        self._check_parent(client, task_id, TaskState.CANCELLED)

    def _check_parent(self, client: Client, task_id: str, state: TaskState) -> None:
        """Check that a parent ends in this state, and that the calls of all its attempts end too."""
        parent = self._wait_for(client, task_id, state)
        call_ids = [call.task_id for call in _list_calls(client, task_id)]
        assert call_ids, f"no call has the parent {task_id}"
        for call in client.wait(call_ids, timeout=TIMEOUT_S, on_finished=self._observe_task):
            if state is not TaskState.SUCCEEDED:
                assert call.state is TaskState.CANCELLED, f"a call outlived its parent: {call}"
            elif call.parent_attempt == parent.attempts[-1].number:
                assert call.state is TaskState.SUCCEEDED, f"a successful parent lost a call: {call}"
        self._checker.count(f"{state} parents")
        self._checker.count("nested calls", len(call_ids))

    def _pause(self, client: Client, _: int) -> None:
        job = self._submit(client, "sleep 0.5", array=range(6), limits={"paused": 1})

        def attempts() -> set[models.FencingToken]:
            return {
                attempt.fencing_token for task in client.tasks(job=job.job_id) for attempt in task.attempts
            }

        [paused] = self._retry_unknown_outcome(client.pause, job.job_id)
        self._record("pause", job.job_id, count=paused.count)
        try:
            before = attempts()
            self._stopping.wait(PAUSE_S)
            self._checker.check_pause(job.job_id, before, attempts())
        finally:
            self._retry_unknown_outcome(client.resume, job.job_id)
            self._record("resume", job.job_id)
        client.wait(job.task_ids, timeout=TIMEOUT_S, on_finished=self._observe_task)

    def _retry_unknown_outcome(
        self, update: Callable[[str], list[models.Affected]], job_id: str
    ) -> list[models.Affected]:
        """Repeat an update that the SDK sends at most once. That is safe because nobody else modifies the job."""

        def try_update() -> list[models.Affected]:
            try:
                return update(job_id)
            except OutcomeUnknown:
                self._checker.count("unknown outcomes")
                return []

        return wait_until(try_update, TIMEOUT_S, f"an update of {job_id} is acknowledged")

    def _backup(self, operator: Client, iteration: int) -> None:
        """Take a backup, and compare it with what was acknowledged before it started."""
        path = self._cluster.home / "mixed.backup"
        submitted_at_s = self._submitted_at_s.copy()
        outputs = self._outputs.copy()

        def try_backup() -> bool:
            try:
                operator.admin.backup(path)
            except (Unavailable, BlobNotFound) as error:  # a backup tries each member only once
                cause = type(error).__name__
                self._record("backup failure", cause, message=error.message, iteration=iteration)
                self._backup_failures.setdefault(cause, []).append((iteration, error.message))
                return False
            return True

        wait_until(try_backup, TIMEOUT_S, "a backup succeeds")
        expired_s = self._now_s() - self._retention_s
        task_ids = [task_id for task_id, at_s in submitted_at_s.items() if at_s > expired_s]
        self._record("backup", path.name, task_count=len(task_ids))
        self._checker.check_backup(read_contents(path), task_ids, outputs)

    def _build_submission(self, body: str, *, no_keep: bool = True, **options: Any) -> Submission:
        """Return a shell task that logs its start and end to the ledger."""
        line = f"$RAFTD_TASK_ID $RAFTD_ATTEMPT $RAFTD_FENCING_TOKEN $(date +%s%N) $$ >>'{self._ledger}'"
        return Submission(
            "shell",
            ("sh", "-ec", f"echo start {line}; {body}; echo done; echo end {line}"),
            no_keep=no_keep,
            **options,
        )

    def _submit(self, client: Client, body: str, **options: Any) -> models.Accepted:
        return self._track(partial(client.submit, self._build_submission(body, **options)))

    def _track(self, submit: Callable[[], models.Accepted], *, must_succeed: bool = True) -> models.Accepted:
        """Submit tasks, and expect them in later backups."""
        started_s = self._now_s()
        accepted = submit()
        task_ids = accepted.task_ids or (accepted.task_id,)
        self._record(SUBMIT, accepted.request_id, task_ids=task_ids)
        if must_succeed:
            self._checker.record_acknowledged(task_ids)
        self._submitted_at_s.update(dict.fromkeys(task_ids, started_s))
        return accepted

    def _wait_for(self, client: Client, task_id: str, state: TaskState) -> models.Task:
        [task] = client.wait(task_id, timeout=TIMEOUT_S, on_finished=self._observe_task)
        assert task.state is state, f"{task_id} is {task.state} instead of {state}: {task.reason}"
        return task

    def _client(self, owner: str = "") -> Client:
        return Client(self._cluster.name, token=self._tokens[owner] if owner else None, timeout=TIMEOUT_S)

    def _leader(self) -> str:
        with contextlib.suppress(Unavailable), Client(self._cluster.name, timeout=1.0) as client:
            return client.status(recent_count=0).leader or ""
        return ""

    # --- recording ----------------------------------------------------------------------------------------------------

    async def _watch_during(self, work: Callable[[], None]) -> None:
        watch_task = asyncio.create_task(self._watch())
        try:
            await asyncio.to_thread(work)
        finally:
            self._stopping.set()
            watch_task.cancel()

    async def _watch(self) -> None:
        with self._guard("the watch"):
            async with AsyncClient(self._cluster.name, timeout=TIMEOUT_S) as client:
                async for batch in client.watch(from_index=1):
                    if batch.gap:
                        self._checker.count("watch gaps")
                        async for task in client.tasks():
                            self._observe_task(task)
                    for change in batch.events:
                        if change.task is not None:
                            self._observe_task(change.task, by_watch=change.type == change.task.state)

    def _observe_task(self, task: models.Task, *, by_watch: bool = False) -> None:
        if task.schedule_id and task.scheduled_at_ms:
            self._checker.record_scheduled(task.task_id, task.scheduled_at_ms)
        if task.state.terminal and (task.schedule_id or not task.cron):  # the schedule itself is cancelled
            view = TaskView.from_task(task)
            self._record(WATCH if by_watch else READ, task.task_id, view)
            self._checker.check_finished(
                view, by_watch=by_watch, planned_failure=PLANNED_FAILURES.get(task.name)
            )

    def _sample(self, _: int) -> None:
        self._observer.copy_logs()
        for sample in self._observer.samples(self._now_s()):
            self._samples.append(sample)
            self._record("sample", sample.node, **asdict(sample))

    @contextlib.contextmanager
    def _guard(self, activity: str) -> Iterator[None]:
        """Report an exception as a violation and continue the run."""
        try:
            yield
        except Exception as error:
            self._on_violation(f"{activity}: {type(error).__name__}: {error}")
            self._record("traceback", activity, text=traceback.format_exc())

    def _on_violation(self, text: str) -> None:
        self._failures.append(text)
        self._record("violation", text)
        self._log(f"VIOLATION: {text}")

    def _record(self, kind: str, subject: str, *tasks: TaskView, **response: Any) -> None:
        self._history.record("mixed", kind, subject, time.monotonic_ns(), response=response, tasks=tasks)

    def _log(self, text: str) -> None:
        print(f"{time.strftime('%H:%M:%SZ', time.gmtime())} ({self._now_s():.0f} s) {text}", flush=True)

    def _now_s(self) -> float:
        return time.monotonic() - self._started_s

    def _summary(self) -> str:
        faults = Counter(event.subject.split()[0] for event in self._history.events if event.kind == FAULT)
        kinds = ", ".join(f"{kind} {count}" for kind, count in sorted(faults.items()))
        return f"{self._checker.summary()}, {faults.total()} faults ({kinds})"

    def _report(self) -> MixedReport:
        # A file lives for two retention periods: its task's, then its own. The run's first half must be longer.
        min_duration_s = 8 * self._retention_s
        enforced = self._duration_s >= min_duration_s
        lines = [
            f"seed {self._seed}, {self._duration_s:g} s, retention {self._retention_s} s",
            self._summary(),
        ]
        lines += [
            f"{len(dict(failures))} backups were retried {len(failures)} times after {cause}: {failures[-1][1]}"
            for cause, failures in sorted(self._backup_failures.items())
        ]
        long_lived = [sample for sample in self._samples if sample.node == LONG_LIVED_MEMBER]
        worker = [sample for sample in self._samples if sample.node == WORKER]
        members = [sample for sample in self._samples if sample.node != WORKER]
        groups = {
            f"{LONG_LIVED_MEMBER} (never restarted)": long_lived,
            "the average member": members,
            "the worker": worker,
        }
        for group, samples in groups.items():
            lines += self._checker.check_growth(group, samples, self._duration_s, enforced=enforced)
        if not enforced:
            lines.append(f"growth is not checked in a run of less than {min_duration_s} s")
        last = {sample.node: sample for sample in self._samples if sample.at_s > self._duration_s - 30}
        lines += [
            f"{name} at the end: {sample.age_s:.0f} s old, "
            f"memory {sample.memory_mib:.1f} MiB, disk {sample.disk_mib:.1f} MiB"
            for name, sample in sorted(last.items())
        ]
        return MixedReport(tuple(lines), tuple(self._failures))


def _read_directory(root: Path) -> dict[str, bytes]:
    return {str(path.relative_to(root)): path.read_bytes() for path in root.rglob("*") if path.is_file()}


def _list_calls(client: Client, parent_id: str) -> list[models.Task]:
    return [task for task in client.tasks(name=functions.square.__name__) if task.parent_id == parent_id]
