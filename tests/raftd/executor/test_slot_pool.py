"""Attempts on real slot processes, with a fake leader."""

import asyncio
import os
import signal
from pathlib import Path

import pytest
from msgspec.structs import replace

from raftd.base.digests import digest_of
from raftd.base.reason_messages import describe_reason
from raftd.errors import QueueFull, StorageError, Unavailable
from raftd.scheduler.state.model import AttemptOutcome
from raftd.slot.frames import StopRequest
from raftd.spec.records import BlobRef
from tests.raftd.executor.fakes import WAIT_S, ExecutorHarness, make_assignment, token
from tests.raftd.executor.process_fixtures import ProcessTree
from tests.raftd.executor.slot_processes import (
    EXIT_ON_SIGTERM,
    PYTHON,
    has_first_interpreter,
    interpreters,
    plugin_env,
    program_task,
    slot_pid,
    wait_until_started,
)
from tests.support.waiting import eventually

TREE = str(Path(__file__).parent / "tree.py")


RENDEZVOUS = """import pathlib, select, sys
pathlib.Path(sys.argv[1]).touch()
while not pathlib.Path(sys.argv[2]).exists():
    select.select([], [], [], 0.01)"""

PRINT_IDENTITY = """import os, sys
env = {k: v for k, v in os.environ.items() if k.startswith("RAFTD_") and k not in ("RAFTD_SLOT_OF", "RAFTD_PRIORITY")}
print(sorted(env.items()), os.environ["COLOUR"], sys.stdin.read(), os.listdir())"""


IGNORE_SIGTERM = """import signal
signal.signal(signal.SIGTERM, signal.SIG_IGN)
print("up", flush=True)
signal.pause()"""

FLOOD = """import sys
for _ in range(400):
    sys.stdout.write("x" * 10_000)
print("end")
print("warning", file=sys.stderr)"""

TWO_LINES = """import pathlib, select, sys
print("first", flush=True)
while not pathlib.Path(sys.argv[1]).exists():
    select.select([], [], [], 0.01)
print("second")"""

PRINT_WORKDIR = """import os, pathlib
pathlib.Path("file").write_text("x")
print(os.getcwd(), oct(os.stat(".").st_mode & 0o777))"""


async def test_noop_succeeds_without_result_or_files(tmp_path: Path) -> None:
    async with ExecutorHarness(tmp_path) as harness:
        report = await harness.run(make_assignment(1))
        assert report.outcome is AttemptOutcome.SUCCEEDED
        assert report.result is None
        assert 0 < report.started_at_ms <= report.finished_at_ms
        assert [path.name for path in (tmp_path / "attempts").iterdir()] == ["boot_id"]


async def test_slots_run_in_parallel_with_one_attempt_each(tmp_path: Path) -> None:
    async with ExecutorHarness(tmp_path, slots=2) as harness:
        first = str(tmp_path / "one")
        second = str(tmp_path / "two")
        harness.leader.start(
            make_assignment(1, "shell", PYTHON, "-S", "-c", RENDEZVOUS, first, second, slot=0),
            make_assignment(2, "shell", PYTHON, "-S", "-c", RENDEZVOUS, second, first, slot=1),
            make_assignment(3, slot=0),
        )
        for task_id in (1, 2, 3):
            report = await harness.leader.wait_for_report(token(task_id))
            assert report.outcome is AttemptOutcome.SUCCEEDED
        finish_order = [report.token.counter for report in harness.leader.finished]
        assert finish_order.index(1) < finish_order.index(3)


async def test_task_env_has_identity_and_submitter_variables(tmp_path: Path) -> None:
    async with ExecutorHarness(tmp_path) as harness:
        env = {"COLOUR": "green", "RAFTD_TASK_ID": "forged"}
        report = await harness.run(program_task(17, PRINT_IDENTITY, env=env, payload=b"input", array_index=3))
        assert report.result == (
            b"[('RAFTD_ARRAY_INDEX', '3'), ('RAFTD_ATTEMPT', '1'), ('RAFTD_FENCING_TOKEN', '1.17'),"
            b" ('RAFTD_NODE', 'n1'), ('RAFTD_SLOT', '0'), ('RAFTD_TASK_ID', 't17')] green input []\n"
        )


async def test_program_failure_reason_and_exit_status(tmp_path: Path) -> None:
    async with ExecutorHarness(tmp_path) as harness:
        for task_id, argv, reason, status in (
            (1, ("sh", "-c", "echo to-err >&2; exit 3"), "exit status 3: to-err", 3),
            (2, ("sh", "-c", "echo oops >&2; kill -9 $$"), "(SIGKILL): oops", 128 + signal.SIGKILL),
            (3, ("./no-such-program",), "'./no-such-program' not found", 127),
            (4, (str(tmp_path),), f"'{tmp_path}' is a directory", 126),
            (5, ("true", "x" * 200_000), "too long", None),
        ):
            report = await harness.run(make_assignment(task_id, "shell", *argv))
            assert report.outcome == AttemptOutcome.FAILED
            assert report.stats.exit_status == status
            assert reason in describe_reason(report.reason)
        assert harness.output(1, "stderr") == b"to-err\n"

        report = await harness.run(make_assignment(6, "shell", "true"))
        assert report.outcome == AttemptOutcome.SUCCEEDED
        assert report.stats.exit_status == 0


async def test_environment_variables_cannot_inject_code(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(f"open({str(tmp_path / 'ran')!r}, 'w')")
    env = {"PYTHONPATH": str(tmp_path)}
    async with ExecutorHarness(
        tmp_path / "node", kinds=("test-isolated", "render-tile"), task_env=plugin_env()
    ) as harness:
        # Nodes reject this variable at submit, but the slot does not rely on that.
        report = await harness.run(make_assignment(1, "render-tile", "0", env=env))
        assert report.outcome is AttemptOutcome.FAILED
        assert "accepts no environment variables, got PYTHONPATH" in describe_reason(report.reason)

        report = await harness.run(make_assignment(2, "test-isolated", "pid", env=env))
        assert report.outcome is AttemptOutcome.SUCCEEDED
    assert not (tmp_path / "ran").exists()


async def test_invalid_arguments_fail_with_a_traceback_in_the_log(tmp_path: Path) -> None:
    async with ExecutorHarness(tmp_path) as harness:
        report = await harness.run(make_assignment(1, "sleep", "soon"))
        assert report.outcome is AttemptOutcome.FAILED
        assert describe_reason(report.reason).startswith("InvalidArguments: invalid sleep duration 'soon'")
        assert b"Traceback" in harness.output(1, "stderr")


async def test_orphans_are_killed_and_reported(tmp_path: Path, process_tree: ProcessTree) -> None:
    async with ExecutorHarness(tmp_path, leftover_wait_ms=1) as harness:
        report = await harness.run(make_assignment(1, "shell", PYTHON, TREE, str(process_tree.file), "leave"))
        assert report.outcome is AttemptOutcome.SUCCEEDED
        _, *orphans = process_tree.wait_for_pids()
        assert process_tree.alive() == set()
        assert all(f"(pid {pid})" in describe_reason(report.reason) for pid in orphans)
        assert f"sleep (pid {orphans[0]})" in describe_reason(report.reason)
        assert harness.output(1, "stderr").decode() == f"raftd: {describe_reason(report.reason)}\n"

        # The program's own failure is reported first.
        task = make_assignment(2, "shell", "sh", "-c", "sleep 600 & echo oops >&2; exit 3")
        report = await harness.run(task)
        assert describe_reason(report.reason).startswith("exit status 3: oops; killed ")

        # A missing output file also lists the orphans.
        task = replace(make_assignment(3, "shell", "sh", "-c", "sleep 600 &"), outputs=("late",))
        report = await harness.run(task)
        assert report.outcome is AttemptOutcome.FAILED
        assert "(pid " in describe_reason(report.reason)


async def test_cancel_sends_term_and_then_kill_to_all_processes(
    tmp_path: Path, process_tree: ProcessTree
) -> None:
    async with ExecutorHarness(tmp_path, stop_grace_ms=100) as harness:
        harness.leader.start(make_assignment(1, "shell", PYTHON, TREE, str(process_tree.file), "stay"))
        await asyncio.to_thread(process_tree.wait_for_pids)
        harness.leader.stop(token(1))
        report = await harness.leader.wait_for_report(token(1))
        assert report.outcome is AttemptOutcome.CANCELLED
        assert process_tree.alive() == set()


async def test_program_can_clean_up_in_the_grace_period(tmp_path: Path) -> None:
    async with ExecutorHarness(tmp_path) as harness:
        original_pid = slot_pid(harness)
        harness.leader.start(program_task(1, EXIT_ON_SIGTERM))
        await wait_until_started(harness, task_id=1)
        await eventually(lambda: harness.output(1) == b"up\n", WAIT_S, "the program to be up")

        harness.leader.stop(token(1))
        report = await harness.leader.wait_for_report(token(1))
        assert report.outcome is AttemptOutcome.CANCELLED
        assert harness.output(1) == b"up\ncleaned up\n"
        assert slot_pid(harness) == original_pid


async def test_program_that_ignores_term_is_killed_and_its_slot_replaced(tmp_path: Path) -> None:
    async with ExecutorHarness(tmp_path, stop_grace_ms=100) as harness:
        original_pid = slot_pid(harness)
        harness.leader.start(program_task(1, IGNORE_SIGTERM))
        await wait_until_started(harness, task_id=1)
        await eventually(lambda: harness.output(1) == b"up\n", WAIT_S, "the program to be up")

        harness.leader.stop(token(1))
        report = await harness.leader.wait_for_report(token(1))
        assert report.outcome is AttemptOutcome.CANCELLED
        assert describe_reason(report.reason).endswith("within the grace period of 0.1 s")
        report = await harness.run(make_assignment(2))
        assert report.outcome is AttemptOutcome.SUCCEEDED
        assert slot_pid(harness) != original_pid


async def test_cancel_terminates_sleep_and_its_interpreter(tmp_path: Path) -> None:
    async with ExecutorHarness(tmp_path) as harness:
        harness.leader.start(make_assignment(1, "sleep", "1000"))
        await wait_until_started(harness, task_id=1)
        harness.leader.stop(token(1))
        report = await harness.leader.wait_for_report(token(1))
        assert report.outcome is AttemptOutcome.CANCELLED
        assert not has_first_interpreter(harness)

        report = await harness.run(make_assignment(2))
        assert report.outcome is AttemptOutcome.SUCCEEDED


async def test_late_stop_does_not_stop_the_next_attempt(tmp_path: Path) -> None:
    async with ExecutorHarness(tmp_path) as harness:
        await harness.run(make_assignment(1))
        harness.leader.start(make_assignment(2, "sleep", "3"))
        await wait_until_started(harness, task_id=2)
        link = harness.executor._pool._links[0]
        link.send(StopRequest("1.1"))
        os.kill(link.pid, signal.SIGTERM)
        report = await harness.leader.wait_for_report(token(2))
        assert report.outcome is AttemptOutcome.SUCCEEDED


@pytest.mark.parametrize("command", [("sleep", "1000"), ("shell", "sleep", "1000")])
async def test_run_timeout_stops_an_attempt(tmp_path: Path, command: tuple[str, ...]) -> None:
    async with ExecutorHarness(tmp_path) as harness:
        kind, *args = command
        report = await harness.run(make_assignment(1, kind, *args, run_timeout_ms=100))
        assert report.outcome is AttemptOutcome.TIMED_OUT
        assert describe_reason(report.reason) == "exceeded its run timeout of 0.1 s"


async def test_attempt_crashes_with_its_slot_and_the_slot_is_replaced(tmp_path: Path) -> None:
    async with ExecutorHarness(tmp_path) as harness:
        harness.leader.start(make_assignment(1, "sleep", "1000"))
        await wait_until_started(harness, task_id=1)
        os.kill(slot_pid(harness), signal.SIGSEGV)
        report = await harness.leader.wait_for_report(token(1))
        assert report.outcome is AttemptOutcome.CRASHED
        assert "signal 11" in describe_reason(report.reason)

        report = await harness.run(make_assignment(2))
        assert report.outcome is AttemptOutcome.SUCCEEDED


async def test_crash_is_reported_when_the_process_tree_is_gone(
    tmp_path: Path, process_tree: ProcessTree
) -> None:
    async with ExecutorHarness(tmp_path) as harness:
        harness.leader.start(make_assignment(1, "shell", PYTHON, TREE, str(process_tree.file), "stay"))
        await asyncio.to_thread(process_tree.wait_for_pids)
        os.kill(slot_pid(harness), signal.SIGKILL)
        report = await harness.leader.wait_for_report(token(1))
        assert report.outcome is AttemptOutcome.CRASHED
        assert process_tree.alive() == set()


async def test_excess_output_is_truncated_without_failing_task(tmp_path: Path) -> None:
    async with ExecutorHarness(tmp_path, output_limit_bytes=50_000) as harness:
        report = await harness.run(program_task(1, FLOOD))
        assert report.outcome is AttemptOutcome.SUCCEEDED
        assert harness.executor.logs.open(task_id=1, attempt=1).finished

        stdout = harness.output(1)
        assert 30_000 < len(stdout) <= 50_000
        assert stdout.endswith(b"xend\n")
        assert harness.output(1, "stderr") == b"warning\n"
        assert isinstance(report.result, bytes)
        assert report.result.endswith(b"xxxend\n")
        assert len(report.result) == 4096


@pytest.mark.parametrize(
    ("command", "stdout_bytes", "stderr_bytes"), [("true", 0, 0), ("seq 20000; echo why >&2", 108_894, 4)]
)
async def test_report_has_stream_lengths_despite_disk_errors(
    tmp_path: Path, command: str, stdout_bytes: int, stderr_bytes: int
) -> None:
    async with ExecutorHarness(tmp_path) as harness:
        harness.executor.logs.path(key=(1, 1), stream="stdout", start=0).mkdir()  # creating the file fails
        stats = (await harness.run(make_assignment(1, "shell", "sh", "-c", command))).stats
        assert stats.stdout_bytes == stdout_bytes
        assert stats.stderr_bytes == stderr_bytes


async def test_output_is_complete_and_separate_for_each_attempt(tmp_path: Path) -> None:
    async with ExecutorHarness(tmp_path) as harness:
        for task_id in range(1, 30):
            await harness.run(make_assignment(task_id, "shell", "echo", str(task_id)))
            assert harness.output(task_id) == f"{task_id}\n".encode()


async def test_output_can_be_followed(tmp_path: Path) -> None:
    async with ExecutorHarness(tmp_path) as harness:
        release_file = tmp_path / "release"
        harness.leader.start(program_task(1, TWO_LINES, str(release_file)))
        await wait_until_started(harness, task_id=1)
        logs = harness.executor.logs.open(task_id=1, attempt=1)

        received = b""
        async with asyncio.timeout(WAIT_S):
            while True:
                _, chunk = logs.read("stdout", len(received))
                received += chunk
                if received == b"first\n":
                    release_file.touch()
                if logs.finished:
                    break
                await logs.changed()
        _, rest = logs.read("stdout", len(received))
        assert received + rest == b"first\nsecond\n"


async def test_working_directory_is_private_and_removed(tmp_path: Path) -> None:
    async with ExecutorHarness(tmp_path) as harness:
        report = await harness.run(program_task(1, PRINT_WORKDIR))
        assert isinstance(report.result, bytes)
        workdir, mode = report.result.decode().split()
        assert Path(workdir).is_relative_to(tmp_path / "work")
        assert mode == "0o700"
        assert not list((tmp_path / "work").rglob("file"))


async def test_storing_a_large_result_is_retried(tmp_path: Path) -> None:
    async with ExecutorHarness(tmp_path, kinds=("test-bytes",), task_env=plugin_env()) as harness:
        harness.store.pending_errors = [Unavailable("no majority"), QueueFull("not now")]
        report = await harness.run(make_assignment(1, "test-bytes", "100000"))
        assert report.outcome is AttemptOutcome.SUCCEEDED
        assert isinstance(report.result, BlobRef)
        assert harness.store.blobs[report.result.digest] == b"x" * 100_000
        assert harness.store.puts == 3  # two failures, then success
        assert not list((tmp_path / "work").rglob("*.result"))


async def test_small_result_is_sent_inline(tmp_path: Path) -> None:
    async with ExecutorHarness(tmp_path, kinds=("test-bytes",), task_env=plugin_env()) as harness:
        assert (await harness.run(make_assignment(1, "test-bytes", "4096"))).result == b"x" * 4096
        assert harness.store.puts == 0


async def test_result_that_cannot_be_stored_counts_as_a_crash(tmp_path: Path) -> None:
    async with ExecutorHarness(tmp_path, kinds=("test-bytes",), task_env=plugin_env()) as harness:
        harness.store.pending_errors = [StorageError("disk error")]
        report = await harness.run(make_assignment(1, "test-bytes", "100000"))
        assert report.outcome is AttemptOutcome.CRASHED
        assert describe_reason(report.reason).endswith(": disk error")


async def test_result_over_the_limit_fails_the_attempt(tmp_path: Path) -> None:
    async with ExecutorHarness(
        tmp_path, kinds=("test-bytes",), task_env=plugin_env(), result_limit_bytes=50_000
    ) as harness:
        report = await harness.run(make_assignment(1, "test-bytes", "100000"))
        assert report.outcome is AttemptOutcome.FAILED
        assert "100000 bytes (limit: 50000)" in describe_reason(report.reason)


async def test_task_can_fetch_blobs(tmp_path: Path) -> None:
    async with ExecutorHarness(tmp_path, kinds=("test-blob",), task_env=plugin_env()) as harness:
        ref = await harness.store.put(b"seven")
        report = await harness.run(make_assignment(1, "test-blob", ref.digest))
        assert report.result == b"seven"
        report = await harness.run(make_assignment(2, "test-blob", "0" * 64))
        assert describe_reason(report.reason).startswith(f"OSError: blob {'0' * 64}: no blob")


@pytest.mark.ci
@pytest.mark.requires(files=["/proc/self/smaps_rollup"])
async def test_usage_reaches_the_leader(tmp_path: Path) -> None:
    async with ExecutorHarness(tmp_path) as harness:
        harness.leader.start(make_assignment(1, "sleep", "1000"))

        def has_sample() -> bool:
            samples = (report.usage for beat in harness.leader.heartbeats for report in beat.progress)
            return any(sample.memory_bytes for sample in samples if sample is not None)

        await eventually(has_sample, WAIT_S, "a usage sample")
        harness.leader.stop(token(1))
        await harness.leader.wait_for_report(token(1))


async def test_isolated_kind_runs_in_its_own_interpreter(tmp_path: Path) -> None:
    async with ExecutorHarness(tmp_path, kinds=("test-isolated",), task_env=plugin_env()) as harness:
        report = await harness.run(make_assignment(1, "test-isolated", "pid", payload=b"input"))
        assert isinstance(report.result, bytes)
        pid, payload = report.result.split()
        assert int(pid) not in (slot_pid(harness), os.getpid())
        assert payload == b"input"

        # An exception fails the attempt.
        report = await harness.run(make_assignment(2, "test-isolated", "raise"))
        assert report.outcome == AttemptOutcome.FAILED
        assert describe_reason(report.reason) == "ValueError: boom"

        # So does an exit of the interpreter.
        report = await harness.run(make_assignment(3, "test-isolated", "die"))
        assert report.outcome is AttemptOutcome.FAILED
        assert describe_reason(report.reason).startswith("exit status 7 [at raftd_test_kinds.py:")

        # A cancelled task can clean up.
        harness.leader.start(make_assignment(4, "test-isolated", "wait"))
        await wait_until_started(harness, task_id=4)
        await eventually(lambda: harness.output(4) == b"up\n", WAIT_S, "the task to be up")
        harness.leader.stop(token(4))
        report = await harness.leader.wait_for_report(token(4))
        assert report.outcome == AttemptOutcome.CANCELLED
        assert harness.output(4) == b"up\ncleaned up\n"


async def test_failure_can_have_a_result(tmp_path: Path) -> None:
    async with ExecutorHarness(
        tmp_path, kinds=("test-fails",), task_env=plugin_env(), result_limit_bytes=200_000
    ) as harness:
        report = await harness.run(make_assignment(1, "test-fails", "5"))
        assert report.outcome is AttemptOutcome.FAILED
        assert describe_reason(report.reason) == "expected failure"
        assert report.result == b"eeeee"
        assert b"Traceback" not in harness.output(1, "stderr")

        # A large result becomes a blob.
        report = await harness.run(make_assignment(2, "test-fails", "100000"))
        assert report.outcome == AttemptOutcome.FAILED
        assert describe_reason(report.reason) == "expected failure"
        assert isinstance(report.result, BlobRef)
        assert harness.store.blobs[report.result.digest] == b"e" * 100_000

        # Empty and oversized results are dropped.
        for task_id, amount in ((3, "0"), (4, "200001")):
            report = await harness.run(make_assignment(task_id, "test-fails", amount))
            assert report.outcome is AttemptOutcome.FAILED
            assert describe_reason(report.reason) == "expected failure"
            assert report.result is None

        harness.store.pending_errors = [StorageError("disk error")]
        report = await harness.run(make_assignment(5, "test-fails", "100000"))
        assert report.outcome == AttemptOutcome.CRASHED
        assert report.result is None
        assert describe_reason(report.reason).endswith("expected failure")


@pytest.mark.parametrize("source", ["bytes", "file"])
async def test_task_can_store_blobs(tmp_path: Path, source: str) -> None:
    kinds = ("test-puts", "test-puts-isolated")
    async with ExecutorHarness(tmp_path, kinds=kinds, task_env=plugin_env()) as harness:
        harness.store.pending_errors = [Unavailable("no majority"), QueueFull("not now")]
        report = await harness.run(make_assignment(1, "test-puts", source))
        assert isinstance(report.result, bytes)
        expected = f"from {source}".encode()
        assert harness.store.blobs[report.result.decode()] == expected
        assert harness.store.puts == 3  # two failures, then success

        report = await harness.run(make_assignment(2, "test-puts-isolated", source))
        assert report.result == expected + b" " + digest_of(expected).encode()
        assert not list((tmp_path / "work").rglob("*.blob"))


async def test_blob_store_error_is_raised_in_task(tmp_path: Path) -> None:
    async with ExecutorHarness(tmp_path, kinds=("test-puts",), task_env=plugin_env()) as harness:
        harness.store.pending_errors = [StorageError("disk error")]
        report = await harness.run(make_assignment(1, "test-puts", "file"))
        assert "OSError: blob " in describe_reason(report.reason)
        assert describe_reason(report.reason).endswith("/output: disk error")
        report = await harness.run(make_assignment(2, "test-puts", "/no/such/file"))
        assert describe_reason(report.reason).startswith("OSError: blob /no/such/file: [Errno 2]")


async def test_task_can_be_stopped_while_a_blob_is_stored(tmp_path: Path) -> None:
    async with ExecutorHarness(tmp_path, kinds=("test-puts",), task_env=plugin_env()) as harness:
        harness.store.pending_errors = [Unavailable("no majority")] * 1000
        # Use a file outside the working directory. Deleting that directory would also abort the upload retries,
        # and this test checks that the stop does.
        external_file = tmp_path / "external"
        external_file.touch()
        harness.leader.start(make_assignment(1, "test-puts", str(external_file)))
        await eventually(lambda: harness.store.puts, WAIT_S, "the first upload")

        harness.leader.stop(token(1))
        report = await harness.leader.wait_for_report(token(1))
        assert report.outcome is AttemptOutcome.CANCELLED
        transfers = harness.executor._pool._blobs._transfers
        await eventually(lambda: not transfers, WAIT_S, "the upload to be aborted")
        assert harness.store.pending_errors, "the upload should still have been failing"

        harness.store.pending_errors = []
        report = await harness.run(make_assignment(2, "test-puts", "bytes"))
        assert report.outcome is AttemptOutcome.SUCCEEDED


async def test_context_identifies_the_attempt_in_all_threads(tmp_path: Path) -> None:
    async with ExecutorHarness(
        tmp_path, kinds=("test-who",), task_env=plugin_env(), progress_ms=10
    ) as harness:
        report = await harness.run(make_assignment(7, "test-who", payload=b"input", array_index=3))
        # The task reports its id, attempt, fencing token, array index and payload first.
        assert report.result == b"t7 1 1.7 3 b'input' False"
        assert harness.output(7, "stderr") == b"a task can use blobs only in its main thread\n"

        # The next attempt reuses the interpreter.
        original_pids = interpreters(harness)
        await harness.run(make_assignment(8, "test-who"))
        assert original_pids
        assert interpreters(harness) == original_pids
