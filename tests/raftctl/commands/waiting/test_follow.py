"""Following a running task's output: premature requests and lost nodes."""

from __future__ import annotations

import asyncio
import tempfile
import threading
from collections.abc import AsyncGenerator, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from raftctl.cli import output
from raftctl.cli.options import GlobalOptions
from raftctl.client.models import Attempt, AttemptOutcome, LogChunk, OutputStream, Task, TaskState
from raftctl.client.reads.task_output import LogCursor, LogUpdate
from raftctl.commands.waiting import follow as _following
from raftctl.commands.waiting.follow import Printer, TaskWatch, follow_task, open_transcript
from raftctl.commands.waiting.transcript import OutputMismatch, Transcript
from raftd import errors
from tests.raftctl.views.samples import attempt, task
from tests.support.threads import BLOCKED_S

RUNNING, SUCCEEDED, LOST = AttemptOutcome.RUNNING, AttemptOutcome.SUCCEEDED, AttemptOutcome.LOST


class ScriptedClient:
    """A fake client with scripted responses to output requests.

    Each response holds the output or error, and the updated task record. The record changes before the response
    arrives. An output of None never arrives, as if the node were lost.
    """

    def __init__(self, *answers: tuple[bytes | Exception | None, Task]) -> None:
        self.watch = TaskWatch(running_task())
        self.responses = list(answers)
        self.released: list[int] = []

    async def release_output(self, task_id: str, attempt: int) -> None:
        self.released.append(attempt)


class ScriptedReader:
    """A fake `AttemptReader` that plays a `ScriptedClient`'s responses."""

    def __init__(self, client: ScriptedClient, task_id: str, attempt: int) -> None:
        self.status = LogUpdate(LogCursor(task_id, attempt))
        self._client = client

    async def read(
        self, *, on_interruption: Callable[[str], None], **_: bool
    ) -> AsyncGenerator[LogChunk, None]:
        watch, number = self._client.watch, self.status.cursor.attempt
        while True:
            data, record = self._client.responses.pop(0)
            watch.update(record)
            if isinstance(data, Exception):
                raise data
            while data is None:
                if record.state.terminal:
                    on_interruption("no answer")
                await asyncio.sleep(0)
            chunk = LogChunk(OutputStream.STDOUT, data, "n1", number, self.status.cursor.stdout_offset)
            self.status = LogUpdate(self.status.cursor.after(chunk))
            yield chunk
            if watch.outcome(number) is not RUNNING:
                return


@pytest.fixture(autouse=True)
def scripted_reader(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_following, "open_reader", ScriptedReader)
    monkeypatch.setattr(_following, "get_connection", lambda client: SimpleNamespace(router=client))
    monkeypatch.setattr(_following, "release_output", ScriptedClient.release_output)


def running_task(*earlier: Attempt) -> Task:
    return task(1, TaskState.RUNNING, *earlier, attempt(len(earlier) + 1, "n3", RUNNING))


def finished_task(*earlier: Attempt) -> Task:
    return task(
        1,
        TaskState.SUCCEEDED,
        *earlier,
        replace(attempt(len(earlier) + 1, "n3"), stdout_bytes=4, stderr_bytes=0),
    )


async def follow(client: Any) -> Task:
    """Print the task's output and return its final record."""
    with open_transcript(GlobalOptions(), "t1") as transcript:
        last = await follow_task(GlobalOptions(), client, client.watch, transcript=transcript)
        transcript.check_complete(last)
        return last


async def test_output_is_requested_again_if_the_program_ended_after_a_request_that_was_too_early(
    capfdbinary: pytest.CaptureFixture[bytes],
) -> None:
    too_early = errors.OutputLost("attempt 1 of t1 has not started")
    assert (
        await follow(ScriptedClient((too_early, finished_task()), (b"done", finished_task())))
        == finished_task()
    )
    assert capfdbinary.readouterr() == (b"done", b"")


async def test_a_command_that_ends_early_lets_the_program_go_on() -> None:
    client = ScriptedClient((BrokenPipeError(), running_task()))
    with pytest.raises(BrokenPipeError):
        await follow(client)
    assert client.released == [1]


async def test_a_different_output_is_an_error_only_when_the_task_has_ended(
    capfdbinary: pytest.CaptureFixture[bytes], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    lost = attempt(1, "n2", LOST)
    answers = [
        (b"one", running_task()),
        (None, running_task(lost)),
        (b"two", running_task(lost)),
        (b"!", finished_task(lost)),
    ]
    with pytest.raises(OutputMismatch, match="t1 succeeded"):
        await follow(ScriptedClient(*answers))
    assert capfdbinary.readouterr().out == b"one"


async def test_the_wait_for_the_node_of_an_ended_task_is_announced_once_and_ends(
    capfdbinary: pytest.CaptureFixture[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_following, "LOST_NODE_TIMEOUT_S", 0.02)
    with pytest.raises(OutputMismatch, match=r"t1 succeeded.*n3 has the rest"):
        await follow(ScriptedClient((None, finished_task()), (None, finished_task())))
    assert capfdbinary.readouterr().err.count(b"waiting for n3") == 1


async def test_a_lost_node_is_not_waited_for(capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    lost = attempt(1, "n2", LOST)
    await follow(ScriptedClient((None, running_task(lost)), (b"done", finished_task(lost))))
    assert capfdbinary.readouterr() == (
        b"done",
        b"t1: lost the connection to n2; restarting on n3\n",
    )


async def test_the_output_of_two_attempts_is_not_mixed_if_the_reader_is_slow(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The first attempt is lost while the thread that prints its output waits for the reader."""
    begun, room, written = threading.Event(), threading.Event(), []

    def write_output(data: bytes, **_: bool) -> None:
        begun.set()
        assert room.wait(20)
        written.append(data)

    monkeypatch.setattr(output, "write_output", write_output)
    pieces = [LogChunk(OutputStream.STDOUT, data, "n1", 1, 0) for data in (b"one", b"two")]
    first, second = (Printer(None).write(piece) for piece in pieces)
    blocked = asyncio.create_task(first)
    await asyncio.to_thread(begun.wait, 20)
    blocked.cancel()
    begun.clear()
    following = asyncio.create_task(second)
    assert not await asyncio.to_thread(begun.wait, 0.2), "the first one still writes"
    room.set()
    await following
    assert written == [b"one", b"two"]


async def test_a_late_chunk_of_a_lost_attempt_does_not_count_for_the_next_attempt(
    capfdbinary: pytest.CaptureFixture[bytes],
) -> None:
    loop, lost, restarted = asyncio.get_running_loop(), attempt(1, "n2", LOST), threading.Event()
    client: Any = ScriptedClient((b"one", running_task()), (b"one two", finished_task(lost)))

    class SlowTranscript(Transcript):
        def begin_attempt(self) -> None:
            super().begin_attempt()
            restarted.set()

        def feed(self, chunk: LogChunk) -> LogChunk | None:
            if chunk.attempt == 1:
                restarted.clear()
                loop.call_soon_threadsafe(client.watch.update, running_task(lost))
                restarted.wait(4 * BLOCKED_S)
            return super().feed(chunk)

    transcript = SlowTranscript("t1", print, is_terminal=False)
    await follow_task(GlobalOptions(), client, client.watch, transcript=transcript)
    assert capfdbinary.readouterr().out == b"one two"


async def test_output_that_no_node_has_is_an_error_if_the_program_has_run() -> None:
    gone = errors.OutputLost("no node has the output")
    with pytest.raises(OutputMismatch, match=r"t1 succeeded.*no node has the output"):
        await follow(ScriptedClient((gone, finished_task()), (gone, finished_task())))
    never_started = replace(attempt(), started_at_ms=None, outcome=AttemptOutcome.NOT_STARTED)
    retracted = task(1, TaskState.CANCELLED, never_started)
    assert await follow(ScriptedClient((gone, retracted), (gone, retracted))) == retracted


async def test_read_error_after_the_last_byte_is_harmless() -> None:
    gone = errors.OutputLost("no node has the output"), finished_task()
    assert await follow(ScriptedClient((b"done", running_task()), gone, gone)) == finished_task()


async def test_unread_stderr_of_a_failed_program_is_an_error() -> None:
    failed = replace(attempt(), outcome=AttemptOutcome.FAILED, stdout_bytes=0, stderr_bytes=4)
    gone = errors.OutputLost("no node has the output"), task(1, TaskState.FAILED, failed)
    with pytest.raises(OutputMismatch, match="stderr"):
        await follow(ScriptedClient(gone, gone))
