"""Attempts on real slot processes, with a fake leader."""

import asyncio
import os
import signal
from pathlib import Path

import pytest
from msgspec.structs import replace

from raftd.base.digests import digest_of
from raftd.base.reason_messages import describe_reason
from raftd.errors import OutputLost, QueueFull, StorageError, Unavailable
from raftd.scheduler.state.model import AttemptOutcome
from raftd.slot.frames import StopRequest
from raftd.spec.records import BlobRef
from tests.raftd.executor.fakes import WAIT_S, Rig, assignment, token
from tests.raftd.executor.process_fixtures import Family
from tests.raftd.executor.slot_processes import (
    PYTHON,
    TIDY,
    interpreters,
    keeps_first_interpreter,
    shell,
    slot_pid,
    wait_until_started,
    with_test_kinds,
)
from tests.support.waiting import eventually

TREE = str(Path(__file__).parent / "tree.py")


RENDEZVOUS = """import pathlib, select, sys
pathlib.Path(sys.argv[1]).touch()
while not pathlib.Path(sys.argv[2]).exists(): select.select([], [], [], 0.01)"""

PRINT_IDENTITY = """import os, sys
env = {k: v for k, v in os.environ.items() if k.startswith("RAFTD_") and k not in ("RAFTD_SLOT_OF", "RAFTD_PRIORITY")}
print(sorted(env.items()), os.environ["COLOUR"], sys.stdin.read(), os.listdir())"""


IGNORE_SIGTERM = """import signal
signal.signal(signal.SIGTERM, signal.SIG_IGN)
print("up", flush=True)
signal.pause()"""

FLOOD = """import sys
for _ in range(400): sys.stdout.write("x" * 10_000)
print("end")
print("warning", file=sys.stderr)"""

TWO_LINES = """import pathlib, select, sys
print("first", flush=True)
while not pathlib.Path(sys.argv[1]).exists(): select.select([], [], [], 0.01)
print("second")"""

PRINT_WORKDIR = """import os, pathlib
pathlib.Path("file").write_text("x")
print(os.getcwd(), oct(os.stat(".").st_mode & 0o777))"""


async def test_noop_succeeds_without_result_or_files(tmp_path: Path) -> None:
    async with Rig(tmp_path) as rig:
        end = await rig.run(assignment(1))
        assert end.outcome is AttemptOutcome.SUCCEEDED
        assert end.result is None
        assert 0 < end.started_at_ms <= end.finished_at_ms
        assert [path.name for path in (tmp_path / "attempts").iterdir()] == ["boot_id"]


async def test_slots_run_in_parallel_with_one_attempt_each(tmp_path: Path) -> None:
    async with Rig(tmp_path, slots=2) as rig:
        first, second = str(tmp_path / "one"), str(tmp_path / "two")
        rig.leader.start(
            assignment(1, "shell", PYTHON, "-S", "-c", RENDEZVOUS, first, second, slot=0),
            assignment(2, "shell", PYTHON, "-S", "-c", RENDEZVOUS, second, first, slot=1),
            assignment(3, slot=0),
        )
        for counter in (1, 2, 3):
            assert (await rig.leader.wait_for_end(token(counter))).outcome is AttemptOutcome.SUCCEEDED
        finish_order = [end.token.counter for end in rig.leader.finished]
        assert finish_order.index(1) < finish_order.index(3)


async def test_task_env_has_identity_and_submitter_variables(tmp_path: Path) -> None:
    async with Rig(tmp_path) as rig:
        env = {"COLOUR": "green", "RAFTD_TASK_ID": "forged"}
        end = await rig.run(shell(17, PRINT_IDENTITY, env=env, payload=b"input", array_index=3))
        assert end.result == (
            b"[('RAFTD_ARRAY_INDEX', '3'), ('RAFTD_ATTEMPT', '1'), ('RAFTD_FENCING_TOKEN', '1.17'),"
            b" ('RAFTD_NODE', 'n1'), ('RAFTD_SLOT', '0'), ('RAFTD_TASK_ID', 't17')] green input []\n"
        )


async def test_program_failure_reason_and_exit_status(tmp_path: Path) -> None:
    async with Rig(tmp_path) as rig:
        for counter, argv, reason, status in (
            (1, ("sh", "-c", "echo to-err >&2; exit 3"), "exit status 3: to-err", 3),
            (2, ("sh", "-c", "echo oops >&2; kill -9 $$"), "(SIGKILL): oops", 128 + signal.SIGKILL),
            (3, ("./no-such-program",), "'./no-such-program' not found", 127),
            (4, (str(tmp_path),), f"'{tmp_path}' is a directory", 126),
            (5, ("true", "x" * 200_000), "too long", None),
        ):
            end = await rig.run(assignment(counter, "shell", *argv))
            assert (end.outcome, end.stats.exit_status) == (AttemptOutcome.FAILED, status)
            assert reason in describe_reason(end.reason)
        assert rig.output(1, "stderr") == b"to-err\n"

        end = await rig.run(assignment(6, "shell", "true"))
        assert (end.outcome, end.stats.exit_status) == (AttemptOutcome.SUCCEEDED, 0)


async def test_environment_variables_cannot_inject_code(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(f"open({str(tmp_path / 'ran')!r}, 'w')")
    env = {"PYTHONPATH": str(tmp_path)}
    async with Rig(
        tmp_path / "node", kinds=("test-isolated", "render-tile"), task_env=with_test_kinds()
    ) as rig:
        # Nodes reject this variable at submit, but the slot does not rely on that.
        end = await rig.run(assignment(1, "render-tile", "0", env=env))
        assert end.outcome is AttemptOutcome.FAILED
        assert "accepts no environment variables, got PYTHONPATH" in describe_reason(end.reason)

        end = await rig.run(assignment(2, "test-isolated", "pid", env=env))
        assert end.outcome is AttemptOutcome.SUCCEEDED
    assert not (tmp_path / "ran").exists()


async def test_invalid_arguments_fail_with_a_traceback_in_the_log(tmp_path: Path) -> None:
    async with Rig(tmp_path) as rig:
        end = await rig.run(assignment(1, "sleep", "soon"))
        assert end.outcome is AttemptOutcome.FAILED
        assert describe_reason(end.reason).startswith("InvalidArguments: invalid sleep duration 'soon'")
        assert b"Traceback" in rig.output(1, "stderr")


async def test_orphans_are_killed_and_reported(tmp_path: Path, family: Family) -> None:
    async with Rig(tmp_path, leftover_wait_ms=1) as rig:
        end = await rig.run(assignment(1, "shell", PYTHON, TREE, str(family.file), "leave"))
        assert end.outcome is AttemptOutcome.SUCCEEDED
        _, *orphans = family.read()
        assert family.alive() == set()
        assert all(f"(pid {pid})" in describe_reason(end.reason) for pid in orphans)
        assert f"sleep (pid {orphans[0]})" in describe_reason(end.reason)
        assert rig.output(1, "stderr").decode() == f"raftd: {describe_reason(end.reason)}\n"

        end = await rig.run(assignment(2, "shell", "sh", "-c", "sleep 600 & echo oops >&2; exit 3"))
        assert describe_reason(end.reason).startswith("exit status 3: oops; killed ")

        end = await rig.run(replace(assignment(3, "shell", "sh", "-c", "sleep 600 &"), outputs=("late",)))
        assert end.outcome is AttemptOutcome.FAILED
        assert "(pid " in describe_reason(end.reason)


async def test_cancel_sends_term_and_then_kill_to_all_processes(tmp_path: Path, family: Family) -> None:
    async with Rig(tmp_path, stop_grace_ms=100) as rig:
        rig.leader.start(assignment(1, "shell", PYTHON, TREE, str(family.file), "stay"))
        await asyncio.to_thread(family.read)
        rig.leader.stop(token(1))
        end = await rig.leader.wait_for_end(token(1))
        assert end.outcome is AttemptOutcome.CANCELLED
        assert family.alive() == set()


async def test_program_can_clean_up_in_the_grace_period(tmp_path: Path) -> None:
    async with Rig(tmp_path) as rig:
        original_pid = slot_pid(rig)
        rig.leader.start(shell(1, TIDY))
        await wait_until_started(rig, 1)
        await eventually(lambda: rig.output(1) == b"up\n", WAIT_S, "the program to be up")

        rig.leader.stop(token(1))
        end = await rig.leader.wait_for_end(token(1))
        assert end.outcome is AttemptOutcome.CANCELLED
        assert rig.output(1) == b"up\ncleaned up\n"
        assert slot_pid(rig) == original_pid


async def test_program_that_ignores_term_is_killed_and_its_slot_replaced(
    tmp_path: Path,
) -> None:
    async with Rig(tmp_path, stop_grace_ms=100) as rig:
        original_pid = slot_pid(rig)
        rig.leader.start(shell(1, IGNORE_SIGTERM))
        await wait_until_started(rig, 1)
        await eventually(lambda: rig.output(1) == b"up\n", WAIT_S, "the program to be up")

        rig.leader.stop(token(1))
        end = await rig.leader.wait_for_end(token(1))
        assert end.outcome is AttemptOutcome.CANCELLED
        assert describe_reason(end.reason).endswith("within the grace period of 0.1 s")
        assert (await rig.run(assignment(2))).outcome is AttemptOutcome.SUCCEEDED
        assert slot_pid(rig) != original_pid


async def test_cancel_terminates_sleep_and_its_interpreter(tmp_path: Path) -> None:
    async with Rig(tmp_path) as rig:
        rig.leader.start(assignment(1, "sleep", "1000"))
        await wait_until_started(rig, 1)
        rig.leader.stop(token(1))
        end = await rig.leader.wait_for_end(token(1))
        assert end.outcome is AttemptOutcome.CANCELLED
        assert not keeps_first_interpreter(rig)
        assert (await rig.run(assignment(2))).outcome is AttemptOutcome.SUCCEEDED


async def test_late_stop_does_not_stop_the_next_attempt(tmp_path: Path) -> None:
    async with Rig(tmp_path) as rig:
        await rig.run(assignment(1))
        rig.leader.start(assignment(2, "sleep", "3"))
        await wait_until_started(rig, 2)
        link = rig.executor._pool._links[0]
        link.send(StopRequest("1.1"))
        os.kill(link.pid, signal.SIGTERM)
        assert (await rig.leader.wait_for_end(token(2))).outcome is AttemptOutcome.SUCCEEDED


@pytest.mark.parametrize("command", [("sleep", "1000"), ("shell", "sleep", "1000")])
async def test_run_timeout_stops_an_attempt(tmp_path: Path, command: tuple[str, ...]) -> None:
    async with Rig(tmp_path) as rig:
        kind, *args = command
        end = await rig.run(assignment(1, kind, *args, run_timeout_ms=100))
        assert (end.outcome, describe_reason(end.reason)) == (
            AttemptOutcome.TIMED_OUT,
            "exceeded its run timeout of 0.1 s",
        )


async def test_attempt_crashes_with_its_slot_and_the_slot_is_replaced(tmp_path: Path) -> None:
    async with Rig(tmp_path) as rig:
        rig.leader.start(assignment(1, "sleep", "1000"))
        await wait_until_started(rig, 1)
        os.kill(slot_pid(rig), signal.SIGSEGV)
        end = await rig.leader.wait_for_end(token(1))
        assert end.outcome is AttemptOutcome.CRASHED
        assert "signal 11" in describe_reason(end.reason)
        assert (await rig.run(assignment(2))).outcome is AttemptOutcome.SUCCEEDED


async def test_crash_is_reported_when_the_process_tree_is_gone(tmp_path: Path, family: Family) -> None:
    async with Rig(tmp_path) as rig:
        rig.leader.start(assignment(1, "shell", PYTHON, TREE, str(family.file), "stay"))
        await asyncio.to_thread(family.read)
        os.kill(slot_pid(rig), signal.SIGKILL)
        assert (await rig.leader.wait_for_end(token(1))).outcome is AttemptOutcome.CRASHED
        assert family.alive() == set()


async def test_excess_output_is_truncated_without_failing_task(tmp_path: Path) -> None:
    async with Rig(tmp_path, output_limit_bytes=50_000) as rig:
        end = await rig.run(shell(1, FLOOD))
        assert end.outcome is AttemptOutcome.SUCCEEDED
        assert rig.executor.logs.open(1, 1).finished
        stdout = rig.output(1)
        assert 30_000 < len(stdout) <= 50_000
        assert stdout.endswith(b"xend\n")
        assert rig.output(1, "stderr") == b"warning\n"
        assert isinstance(end.result, bytes)
        assert end.result.endswith(b"xxxend\n")
        assert len(end.result) == 4096


@pytest.mark.parametrize(
    ("command", "lengths"), [("true", (0, 0)), ("seq 20000; echo why >&2", (108_894, 4))]
)
async def test_report_has_stream_lengths_despite_disk_errors(
    tmp_path: Path, command: str, lengths: tuple[int, int]
) -> None:
    async with Rig(tmp_path) as rig:
        rig.executor.logs.path((1, 1), "stdout", 0).mkdir()  # creating the file fails
        stats = (await rig.run(assignment(1, "shell", "sh", "-c", command))).stats
        assert (stats.stdout_bytes, stats.stderr_bytes) == lengths


async def test_output_is_complete_and_separate_for_each_attempt(
    tmp_path: Path,
) -> None:
    async with Rig(tmp_path) as rig:
        for counter in range(1, 30):
            await rig.run(assignment(counter, "shell", "echo", str(counter)))
            assert rig.output(counter) == f"{counter}\n".encode()


async def test_output_can_be_followed(tmp_path: Path) -> None:
    async with Rig(tmp_path) as rig:
        release_file = tmp_path / "release"
        rig.leader.start(shell(1, TWO_LINES, str(release_file)))
        await wait_until_started(rig, 1)
        logs = rig.executor.logs.open(1, 1)

        received = b""
        async with asyncio.timeout(WAIT_S):
            while True:
                received += logs.read("stdout", len(received))[1]
                if received == b"first\n":
                    release_file.touch()
                if logs.finished:
                    break
                await logs.changed()
        assert received + logs.read("stdout", len(received))[1] == b"first\nsecond\n"


async def test_logs_of_unknown_attempts_raise(tmp_path: Path) -> None:
    async with Rig(tmp_path) as rig:
        with pytest.raises(OutputLost, match="t5, attempt 1"):
            rig.executor.logs.open(5, 1)


async def test_working_directory_is_private_and_removed(tmp_path: Path) -> None:
    async with Rig(tmp_path) as rig:
        end = await rig.run(shell(1, PRINT_WORKDIR))
        assert isinstance(end.result, bytes)
        workdir, mode = end.result.decode().split()
        assert Path(workdir).is_relative_to(tmp_path / "work")
        assert mode == "0o700"
        assert not list((tmp_path / "work").rglob("file"))


async def test_storing_a_large_result_is_retried(tmp_path: Path) -> None:
    async with Rig(tmp_path, kinds=("test-bytes",), task_env=with_test_kinds()) as rig:
        rig.store.pending_errors = [Unavailable("no majority"), QueueFull("not now")]
        end = await rig.run(assignment(1, "test-bytes", "100000"))
        assert end.outcome is AttemptOutcome.SUCCEEDED
        assert isinstance(end.result, BlobRef)
        assert rig.store.blobs[end.result.digest] == b"x" * 100_000
        assert rig.store.puts == 3
        assert not list((tmp_path / "work").rglob("*.result"))


async def test_small_result_is_sent_inline(tmp_path: Path) -> None:
    async with Rig(tmp_path, kinds=("test-bytes",), task_env=with_test_kinds()) as rig:
        assert (await rig.run(assignment(1, "test-bytes", "4096"))).result == b"x" * 4096
        assert rig.store.puts == 0


async def test_result_that_cannot_be_stored_counts_as_a_crash(tmp_path: Path) -> None:
    async with Rig(tmp_path, kinds=("test-bytes",), task_env=with_test_kinds()) as rig:
        rig.store.pending_errors = [StorageError("disk error")]
        end = await rig.run(assignment(1, "test-bytes", "100000"))
        assert end.outcome is AttemptOutcome.CRASHED
        assert describe_reason(end.reason).endswith(": disk error")


async def test_result_over_the_limit_fails_the_attempt(tmp_path: Path) -> None:
    async with Rig(
        tmp_path, kinds=("test-bytes",), task_env=with_test_kinds(), result_limit_bytes=50_000
    ) as rig:
        end = await rig.run(assignment(1, "test-bytes", "100000"))
        assert end.outcome is AttemptOutcome.FAILED
        assert "100000 bytes (limit: 50000)" in describe_reason(end.reason)


async def test_task_can_fetch_blobs(tmp_path: Path) -> None:
    async with Rig(tmp_path, kinds=("test-blob",), task_env=with_test_kinds()) as rig:
        ref = await rig.store.put(b"seven")
        end = await rig.run(assignment(1, "test-blob", ref.digest))
        assert end.result == b"seven"
        end = await rig.run(assignment(2, "test-blob", "0" * 64))
        assert describe_reason(end.reason).startswith(f"OSError: blob {'0' * 64}: no blob")


async def test_progress_reaches_the_leader(tmp_path: Path) -> None:
    async with Rig(tmp_path, progress_ms=10) as rig:
        rig.leader.start(assignment(1, "sleep", "1000"))

        def has_progress() -> bool:
            return any(
                progress.token == token(1) for beat in rig.leader.heartbeats for progress in beat.progress
            )

        await eventually(has_progress, WAIT_S, "progress of the sleep")
        rig.leader.stop(token(1))
        await rig.leader.wait_for_end(token(1))


@pytest.mark.ci
@pytest.mark.requires(files=["/proc/self/smaps_rollup"])
async def test_usage_reaches_the_leader(tmp_path: Path) -> None:
    async with Rig(tmp_path) as rig:
        rig.leader.start(assignment(1, "sleep", "1000"))

        def has_sample() -> bool:
            samples = (report.usage for beat in rig.leader.heartbeats for report in beat.progress)
            return any(sample.memory_bytes for sample in samples if sample is not None)

        await eventually(has_sample, WAIT_S, "a usage sample")
        rig.leader.stop(token(1))
        await rig.leader.wait_for_end(token(1))


async def test_isolated_kind_runs_in_its_own_interpreter(tmp_path: Path) -> None:
    async with Rig(tmp_path, kinds=("test-isolated",), task_env=with_test_kinds()) as rig:
        end = await rig.run(assignment(1, "test-isolated", "pid", payload=b"input"))
        assert isinstance(end.result, bytes)
        pid, payload = end.result.split()
        assert int(pid) not in (slot_pid(rig), os.getpid())
        assert payload == b"input"

        end = await rig.run(assignment(2, "test-isolated", "raise"))
        assert (end.outcome, describe_reason(end.reason)) == (AttemptOutcome.FAILED, "ValueError: boom")

        end = await rig.run(assignment(3, "test-isolated", "die"))
        assert end.outcome is AttemptOutcome.FAILED
        assert describe_reason(end.reason).startswith("exit status 7 [at raftd_test_kinds.py:")

        rig.leader.start(assignment(4, "test-isolated", "wait"))
        await wait_until_started(rig, 4)
        await eventually(lambda: rig.output(4) == b"up\n", WAIT_S, "the task to be up")
        rig.leader.stop(token(4))
        end = await rig.leader.wait_for_end(token(4))
        assert (end.outcome, rig.output(4)) == (AttemptOutcome.CANCELLED, b"up\ncleaned up\n")


async def test_failure_can_have_a_result(tmp_path: Path) -> None:
    async with Rig(
        tmp_path, kinds=("test-fails",), task_env=with_test_kinds(), result_limit_bytes=200_000
    ) as rig:
        end = await rig.run(assignment(1, "test-fails", "5"))
        assert (end.outcome, describe_reason(end.reason), end.result) == (
            AttemptOutcome.FAILED,
            "expected failure",
            b"eeeee",
        )
        assert b"Traceback" not in rig.output(1, "stderr")

        end = await rig.run(assignment(2, "test-fails", "100000"))
        assert (end.outcome, describe_reason(end.reason)) == (AttemptOutcome.FAILED, "expected failure")
        assert isinstance(end.result, BlobRef)
        assert rig.store.blobs[end.result.digest] == b"e" * 100_000

        # Empty and oversized results are dropped.
        for counter, amount in ((3, "0"), (4, "200001")):
            end = await rig.run(assignment(counter, "test-fails", amount))
            assert (end.outcome, describe_reason(end.reason), end.result) == (
                AttemptOutcome.FAILED,
                "expected failure",
                None,
            )

        rig.store.pending_errors = [StorageError("disk error")]
        end = await rig.run(assignment(5, "test-fails", "100000"))
        assert (end.outcome, end.result) == (AttemptOutcome.CRASHED, None)
        assert describe_reason(end.reason).endswith("expected failure")


@pytest.mark.parametrize("source", ["bytes", "file"])
async def test_task_can_store_blobs(tmp_path: Path, source: str) -> None:
    kinds = ("test-puts", "test-puts-isolated")
    async with Rig(tmp_path, kinds=kinds, task_env=with_test_kinds()) as rig:
        rig.store.pending_errors = [Unavailable("no majority"), QueueFull("not now")]
        end = await rig.run(assignment(1, "test-puts", source))
        assert isinstance(end.result, bytes)
        expected = f"from {source}".encode()
        assert rig.store.blobs[end.result.decode()] == expected
        assert rig.store.puts == 3

        end = await rig.run(assignment(2, "test-puts-isolated", source))
        assert end.result == expected + b" " + digest_of(expected).encode()
        assert not list((tmp_path / "work").rglob("*.blob"))


async def test_blob_store_error_is_raised_in_task(tmp_path: Path) -> None:
    async with Rig(tmp_path, kinds=("test-puts",), task_env=with_test_kinds()) as rig:
        rig.store.pending_errors = [StorageError("disk error")]
        end = await rig.run(assignment(1, "test-puts", "file"))
        assert "OSError: blob " in describe_reason(end.reason)
        assert describe_reason(end.reason).endswith("/output: disk error")
        end = await rig.run(assignment(2, "test-puts", "/no/such/file"))
        assert describe_reason(end.reason).startswith("OSError: blob /no/such/file: [Errno 2]")


async def test_task_can_be_stopped_while_a_blob_is_stored(tmp_path: Path) -> None:
    async with Rig(tmp_path, kinds=("test-puts",), task_env=with_test_kinds()) as rig:
        rig.store.pending_errors = [Unavailable("no majority")] * 1000
        # Use a file outside the working directory. Deleting that directory would also abort the upload retries,
        # and this test checks that the stop does.
        external_file = tmp_path / "external"
        external_file.touch()
        rig.leader.start(assignment(1, "test-puts", str(external_file)))
        await eventually(lambda: rig.store.puts, WAIT_S, "the first upload")

        rig.leader.stop(token(1))
        assert (await rig.leader.wait_for_end(token(1))).outcome is AttemptOutcome.CANCELLED
        transfers = rig.executor._pool._blobs._transfers
        await eventually(lambda: not transfers, WAIT_S, "the upload to be aborted")
        assert rig.store.pending_errors, "the upload should still have been failing"

        rig.store.pending_errors = []
        end = await rig.run(assignment(2, "test-puts", "bytes"))
        assert end.outcome is AttemptOutcome.SUCCEEDED


async def test_context_identifies_the_attempt_in_all_threads(tmp_path: Path) -> None:
    async with Rig(tmp_path, kinds=("test-who",), task_env=with_test_kinds(), progress_ms=10) as rig:
        end = await rig.run(assignment(7, "test-who", payload=b"input", array_index=3))
        assert end.result == b"t7 1 1.7 3 b'input' False"
        assert rig.output(7, "stderr") == b"a task can use blobs only in its main thread\n"

        original_pids = interpreters(rig)
        await rig.run(assignment(8, "test-who"))
        assert original_pids
        assert interpreters(rig) == original_pids
