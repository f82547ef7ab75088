"""Runs the program of `raftctl run`: submits it, prints its output, and passes signals on to it."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import signal
import sys
from typing import TYPE_CHECKING

import typer
from msgspec.structs import replace

from raftctl.cli import output
from raftctl.cli.options import Invocation
from raftctl.cli.running import (
    caught_signals,
    connect,
    only_timeout_s,
    stop_when_stdout_closes,
    task_group,
)
from raftctl.client import errors
from raftctl.client.models import AttemptOutcome
from raftctl.commands.submit.run_core import Reaction, RunCore
from raftctl.commands.submit.sending import acknowledged
from raftctl.commands.waiting.messages import after_submission, submitted_text, timed_out
from raftd.errors import ExitCode, RaftdError

if TYPE_CHECKING:
    from raftctl.client.async_client import AsyncClient
    from raftctl.client.models import Accepted, Submission
    from raftctl.commands.waiting.following import TaskWatch

_ACCEPT_S = 1.0
"""After Ctrl-C, wait this long for the answer to the submission. Then the task is known, and can be cancelled."""

_CANCEL_S = 2.0
"""How long to wait for the answer to a cancellation if stdout has been closed."""


async def run_program(asked: Invocation, submission: Submission) -> int:
    """Run a program on the cluster, and print its output. Return the exit status for this command.

    Raises:
        CliError: the output cannot be printed completely.
    """
    is_terminal = sys.stdout.isatty()  # ask now: a terminal that was closed is none
    async with connect(asked) as client:
        submission = replace(
            submission, complete_output=True, priority=submission.priority + client.calls.notice.priority
        )
        with caught_signals() as signals:
            accepted = await _submit(asked, client, submission, signals)
            task_id, timeout_s = accepted.task_id, only_timeout_s(asked)
            if asked.verbose:
                output.say(asked, submitted_text(accepted))
            try:
                async with asyncio.timeout(timeout_s):
                    return await _follow(asked, client, task_id, signals)
            except TimeoutError:
                raise timed_out(task_id, timeout_s) from None
            except OSError as error:
                if error.errno not in (errno.EPIPE, errno.EIO):
                    raise after_submission(error, task_id) from error
                if is_terminal:
                    return _leave(asked, task_id, signal.SIGHUP)
                with contextlib.suppress(RaftdError, TimeoutError):
                    await asyncio.wait_for(client.cancel(task_id), _CANCEL_S)
                return 128 + signal.SIGPIPE
            except RaftdError as error:
                raise after_submission(error, task_id) from error


async def _submit(
    asked: Invocation, client: AsyncClient, submission: Submission, signals: asyncio.Queue[int]
) -> Accepted:
    """Submit a task. If a signal arrives meanwhile, wait a little, so that `_react` can cancel the task."""
    submitting = asyncio.create_task(acknowledged(asked, client, submission))
    arriving = asyncio.create_task(signals.get())
    try:
        await asyncio.wait({submitting, arriving}, return_when=asyncio.FIRST_COMPLETED)
        if arriving.done():
            await asyncio.wait({submitting}, timeout=_ACCEPT_S)
            signals.put_nowait(arriving.result())
        if submitting.done():
            return submitting.result()
        raise typer.Exit(128 + arriving.result())
    finally:
        arriving.cancel()
        submitting.cancel()
        await asyncio.gather(arriving, submitting, return_exceptions=True)


async def _follow(asked: Invocation, client: AsyncClient, task_id: str, signals: asyncio.Queue[int]) -> int:
    """Print the output of a program until it has ended, and handle signals. Return the exit status."""
    from raftctl.commands.waiting.following import follow_task, transcript_of, watching

    core = RunCore()
    with transcript_of(asked, task_id) as transcript:
        async with (
            watching(asked, client, task_id) as watch,
            stop_when_stdout_closes(),
            task_group() as group,
        ):
            reacting = group.create_task(_react(asked, client, watch, core, signals))
            task = await follow_task(asked, client, watch, transcript=transcript)
            reacting.cancel()
        if task.output_files:
            output.say(asked, f"to get its files: raftctl result {task_id} --into DIR")
        status, is_special = core.exit_status(task)
        if status != ExitCode.INTERRUPTED:
            transcript.check_end(task)
    if is_special:
        from raftctl.views.tasks import ending

        output.print_error(ending(task), title="error:")
    return status


async def _react(
    asked: Invocation, client: AsyncClient, watch: TaskWatch, core: RunCore, signals: asyncio.Queue[int]
) -> None:
    """Handle signals until this is cancelled. Raise ``typer.Exit`` if the command must end at once."""
    task_id = watch.task.task_id
    async with (
        task_group() as calls
    ):  # they run beside: if the cluster does not answer, the next Ctrl-C must work
        while True:
            number = await signals.get()
            reaction = core.on_interrupt() if number == signal.SIGINT else Reaction.LEAVE
            if reaction is Reaction.LEAVE:
                raise typer.Exit(_leave(asked, task_id, number))
            calls.create_task(_end(asked, client, watch, interrupt=reaction is Reaction.INTERRUPT))


async def _end(asked: Invocation, client: AsyncClient, watch: TaskWatch, *, interrupt: bool) -> None:
    """Interrupt a program, or cancel its task. If this fails, print the reason.

    Cancel the task also if its program does not run, and if it would run again after the interrupt, as with
    ``--retries``.
    """
    task_id = watch.task.task_id
    ended = (one.number for one in watch.task.attempts if one.outcome is not AttemptOutcome.RUNNING)
    current = max(ended, default=0) + 1
    try:
        if interrupt:
            with contextlib.suppress(errors.NotRunning):
                await client.signal(task_id, "INT")
                await watch.until_ended(current)
        if not watch.task.state.terminal:
            await client.cancel(task_id)
    except RaftdError as error:
        output.say(asked, f"{task_id} cannot be ended: {error.message}")


def _leave(asked: Invocation, task_id: str, number: int) -> int:
    """Say how to see what the program does, because this command ends before it. Return the exit status."""
    if number == signal.SIGINT:
        output.say(asked, f"{task_id} may not have ended yet; to see it: raftctl task info {task_id}")
    else:
        output.say(asked, f"{task_id} goes on in the cluster; to see its output: raftctl logs -f {task_id}")
    return 128 + number
