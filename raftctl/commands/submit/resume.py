"""``run --resume``: submits only the tasks that have not succeeded before and are not on their way.

The request id comes from the newest task with the name. So of two commands that have found the same tasks, the cluster
accepts only one. The other one gets the same answer if it has asked for the same, and otherwise looks again.
"""

import asyncio
import os
import shlex
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

from msgspec.structs import replace

from raftctl.base.identifiers import is_job, parse_id
from raftctl.base.text import sanitize
from raftctl.cli import output
from raftctl.cli.options import GlobalOptions
from raftctl.cli.runner import task_group
from raftctl.cli.selectors import IdKind, resolve_ids
from raftctl.client.async_client import AsyncClient
from raftctl.client.blobs.files import files_for, input_files
from raftctl.client.models import (
    MAX_REUSED,
    Accepted,
    Condition,
    ReusedTask,
    Submission,
    Task,
    TaskState,
    Value,
)
from raftctl.client.placeholders import fill, find_placeholders, from_utf8
from raftctl.client.program.runtime_env import runtime_env_digest
from raftctl.client.reads import selectors
from raftctl.commands.submit.send import RESUME_ID_PREFIX, prepare_for_wait, print_ids, send
from raftctl.commands.submit.shell_values import build_comparable_argv
from raftctl.commands.waiting.downloads import Downloader
from raftctl.commands.waiting.messages import (
    format_submitted,
    report_detached,
    timeout_error,
    warn_accepted,
    warn_unschedulable,
)
from raftctl.commands.waiting.task_output import print_as_completed, raise_if_incomplete
from raftctl.commands.waiting.wait import exit_if_failed, wait_for
from raftctl.discovery import last
from raftctl.errors import CliError
from raftd.errors import BlobNotFound, RequestIdConflict

_REUSABLE_STATES = (TaskState.SUCCEEDED, TaskState.RUNNING, TaskState.PENDING)
"""The states of tasks that need not be submitted again, the best first."""

_POLL_INTERVAL_S = 0.2

Partners = Mapping[int | None, str]


class Comparison:
    """Which tasks of a submission exist already.

    Args:
        line: the command line in quotes that the user gave; empty if there is none.
        earlier: the tasks with the name and the owner of the submission, oldest first.
        partners: for each job of ``--after-each``, the ids of its tasks by index.
        lost: for each earlier task whose result is gone, by id, a text that says so.
        digest: the `Task.surroundings_digest` of the submission.

    Attributes:
        done, awaited: the earlier tasks that have succeeded, and those that are on their way.
        reused: both of these, with their indexes in the submission. If they are too many, only `awaited`.
        indexes: the index in the submission for each of these tasks, by its id.
        missing: the array indexes of the other tasks; None stands for a single task.
    """

    def __init__(
        self,
        submission: Submission,
        line: str,
        earlier: Sequence[Task],
        partners: Mapping[str, Partners],
        lost: Mapping[str, str],
        digest: str,
    ) -> None:
        self._submission, self._line, self.earlier, self._partners = submission, line, earlier, partners
        self._lost, self._digest = lost, digest
        array = submission.array
        texts = (
            *submission.args,
            *submission.outputs,
            *submission.inputs,
            submission.stdout,
            submission.stderr,
        )
        self._used = {name for name, _ in find_placeholders(texts, array.names if array else ()).values()}
        wanted: dict[object, list[int | None]] = {}
        for index in array.indexes if array else (None,):
            wanted.setdefault(self._key(index, self._values(index)), []).append(index)
        self._difference = (
            "the values differ" if earlier else "the cluster has no task of yours with this name"
        )
        found: list[Task] = []
        self.indexes: dict[str, int | None] = {}
        for task in (task for state in _REUSABLE_STATES for task in earlier if task.state is state):
            indexes = wanted.get(self._key(task.array_index, task.values), [])
            for index in indexes:  # a value can be there several times
                if not (difference := self._compare(task, index)):
                    found.append(task)
                    self.indexes[task.task_id] = index
                    indexes.remove(index)
                    break
                self._difference = f"{task.task_id} {difference}"
        if earlier and not any(task.state in _REUSABLE_STATES for task in earlier):
            self._difference = "all tasks with this name have failed or were cancelled"
        self.done = [task for task in found if task.state.terminal]
        self.awaited = [task for task in found if not task.state.terminal]
        self.reused = [ReusedTask(parse_id(task_id), index) for task_id, index in self.indexes.items()]
        if len(found) > MAX_REUSED:
            del self.reused[: len(self.done)]
        self.missing = sorted(
            (index for left in wanted.values() for index in left), key=lambda index: index or 0
        )

    def _values(self, index: int | None) -> tuple[Value, ...]:
        return self._submission.array.values_at(index or 0) if self._submission.array else ()

    def _key(self, index: int | None, values: Iterable[Value]) -> object:
        """Return what an earlier task must have, too. A further value or row changes the indexes of the others."""
        if self._submission.array is None or not self._submission.array.parameters:
            return index
        return frozenset((value.name, value.text) for value in values if value.name in self._used)

    def _compare(self, task: Task, index: int | None) -> str:
        """Return how an earlier task differs from the new one with this index; empty if it does not."""
        new, values = self._submission, self._values(index)

        def filled(texts: Iterable[str]) -> tuple[str, ...]:
            return tuple(fill(text, index, values) for text in texts)

        args = build_comparable_argv(self._line, new.array, task.args) if self._line else new.args
        if (task.kind, task.args) != (new.kind, filled(args)):
            return f"has another command line: {shlex.join(task.args)}"
        sources = [
            self._partners.get(source, {}).get(index, source) + colon + pattern
            for source, colon, pattern in (text.partition(":") for text in filled(new.inputs))
        ]
        had, has = (
            _input_signature(task.files, task.inputs),
            _input_signature(files_for(new.files.items(), index), sources),
        )
        if changed := had ^ has:
            return f"has other --in files: {min(changed)[0]} differs"
        if lacking := set(filled(new.outputs)) - {
            fill(one, task.array_index, task.values) for one in task.outputs
        }:
            return f"does not keep --out {min(lacking)}"
        if (task.stdout, task.stderr) != filled((new.stdout, new.stderr)):
            return "has another --stdout or --stderr"
        if task.surroundings_digest != self._digest:
            is_here = _digest_directory(task.surroundings_digest) == _digest_directory(self._digest)
            return "has another --env" if is_here else "has another directory"
        return self._lost.get(task.task_id, "")

    def summary(self) -> str:
        """Return ``99 done, 21 to run``, and why nothing matches."""
        awaited = f"{len(self.awaited)} on the way, " if self.awaited else ""
        why = "" if self.done or self.awaited else f"; nothing matches: {sanitize(self._difference)}"
        return f"{len(self.done)} done, {awaited}{len(self.missing)} to run{why}"


def _digest_directory(digest: str) -> str:
    return digest.partition(":")[0]


def _input_signature(files: Mapping[str, str], of_tasks: Iterable[str]) -> set[tuple[str, str]]:
    return {*input_files(files).items(), *((name, "") for name in of_tasks)}


async def compare(client: AsyncClient, submission: Submission, line: str) -> Comparison:
    """Compare a submission with the caller's tasks that have its name. `line` is as in `Comparison`.

    Raises:
        CliError: some of these tasks have no record yet, so their values are unknown.
    """
    owner = (await client.whoami()).owner
    earlier = [task async for task in client.tasks(name=submission.name, owner=owner, without_runs=True)]
    for at in range(len(earlier)):
        while (attempt := earlier[at].last_attempt) and attempt.stopping:  # it may be cancelled, or run again
            await asyncio.sleep(_POLL_INTERVAL_S)
            earlier[at] = await client.task(earlier[at].task_id)
    known = {task.task_id for task in earlier}
    for job_id in dict.fromkeys(task.job_id for task in earlier if task.job_id and not task.state.terminal):
        job = await client.job(job_id)
        if (
            job.kind
            and job.task_ids[-1] not in known
            and job.total - job.ended > await _count_unfinished(client, job_id)
        ):
            raise CliError(
                f"{job_id} is so large that some of its tasks cannot be compared yet",
                f"raftctl wait {job_id}",
            )
    jobs = [one.id for one in submission.after if one.condition is Condition.EACH and submission.inputs]
    partners = {job_id: await _partners(client, job_id) for job_id in jobs if is_job(job_id)}
    directory = client._surroundings.resolve_cwd(submission)
    lost = dict.fromkeys(await _find_lost_results(client, earlier), "has a lost result or file")
    lost |= _find_lost_stdout(earlier, directory, client._surroundings.shared_root(directory))
    return Comparison(submission, line, earlier, partners, lost, runtime_env_digest(submission, directory))


def _find_lost_stdout(tasks: Sequence[Task], directory: str, shared_root: str) -> dict[str, str]:
    """Return the succeeded tasks whose ``--stdout`` file is missing, or belongs to a later task, as in `Comparison`."""
    lost = {}
    writers: dict[Path, str] = {}
    for task in reversed(tasks):
        if task.stdout in ("", os.devnull) or (task.state.terminal and not task.attempts):
            continue
        writer = writers.setdefault(
            Path(_digest_directory(task.surroundings_digest), task.stdout), task.task_id
        )
        if task.state is not TaskState.SUCCEEDED:
            continue
        path = Path(directory, from_utf8(task.stdout))
        if writer != task.task_id:  # it may have failed after half of the file
            lost[task.task_id] = f"wrote {task.stdout}, which now belongs to {writer}"
        elif shared_root and path.is_relative_to(shared_root) and not path.exists():
            lost[task.task_id] = f"wrote {task.stdout}, which is missing"
    return lost


async def _find_lost_results(client: AsyncClient, tasks: Sequence[Task]) -> set[str]:
    """Return the ids of the tasks that have a lost result or output file."""
    returned = [
        (task.task_id, blob.digest)
        for task in tasks
        for blob in (*task.output_files.values(), task.result.blob if task.result else None)
        if blob is not None
    ]
    lost = set()
    if returned and (await client.status(recent_count=0)).lost_blobs:
        for task_id, digest in returned:  # only operators may list the lost blobs
            with suppress(BlobNotFound):  # a backup has left it out on purpose
                if not (await client.blob_stat(digest)).holders:
                    lost.add(task_id)
    return lost


async def _count_unfinished(client: AsyncClient, job_id: str) -> int:
    """Return how many unfinished tasks of a job have records."""
    return len([1 async for _ in client.tasks(job_id=job_id, states=[TaskState.PENDING, TaskState.RUNNING])])


async def _partners(client: AsyncClient, job_id: str) -> Partners:
    """Return the tasks from which ``--after-each`` takes files, as the cluster would choose them now."""
    reused = await client.reused_tasks(job_id)
    tasks = [task async for task in client.tasks(task_ids=[*(await client.job(job_id)).task_ids, *reused])]
    found = {}
    for task in tasks:
        index, newest = reused.get(task.task_id, task.array_index), task
        while newest.replaced_by:
            newest = await client.task(newest.replaced_by)
        found[index] = newest.task_id
    return found


async def _submit_missing(
    options: GlobalOptions, client: AsyncClient, submission: Submission, line: str
) -> tuple[Comparison, Accepted | None]:
    """Submit the tasks that do not exist. Return what existed before, and the answer if any task was missing."""
    owner = (await client.whoami()).owner
    found, repeats = await compare(client, submission, line), 0
    while found.missing:
        newest = [task.task_id for task in found.earlier[-1:]]
        request_id = (
            RESUME_ID_PREFIX
            + sha256(repr((owner, submission.name, newest, repeats)).encode()).hexdigest()[:32]
        )
        array = submission.array and replace(
            submission.array.only(index or 0 for index in found.missing), reused=tuple(found.reused)
        )
        accepted: Accepted | None = None
        try:
            missing = replace(submission, array=array, request_id=request_id)
            [accepted] = await send(options, client, missing, show_ids=False)
        except RequestIdConflict:
            pass  # another command was faster, and its tasks may not be all that this one needs
        if accepted is not None and not accepted.duplicate:
            return found, accepted
        again = await compare(client, submission, line)
        if [task.task_id for task in again.earlier[-1:]] == newest:
            repeats += 1  # the cluster still knows the id, but its tasks were deleted
        elif accepted is not None:
            return found, accepted
        found = again
    return found, None


async def resume(
    options: GlobalOptions,
    client: AsyncClient,
    submission: Submission,
    line: str,
    downloads: Downloader | None,
) -> None:
    """Submit the missing tasks, wait for all, and fetch their files. Without `downloads`, only submit them.

    Raises:
        typer.Exit: a task has not succeeded.
    """
    if downloads is not None:
        submission = prepare_for_wait(client, submission, follow=False)
    found, accepted = await _submit_missing(options, client, submission, line)
    output.notify(options, found.summary())
    if accepted is None:
        await _update_last(options, client, submission.name, found)
    elif len(found.reused) < len(found.done) + len(found.awaited):
        output.notify(
            options,
            f"note: over {MAX_REUSED} tasks exist, so `result` and --in leave out those that are done",
        )
    submitted = [] if accepted is None else [(submission, accepted.task_id or accepted.task_ids[0])]
    if downloads is None:
        if accepted is None:
            output.emit(options, None, [], lambda: "")
        else:
            print_ids(options, [accepted], as_list=False)
            warn_accepted(options, [accepted])
        await warn_unschedulable(options, client, submitted)
        return
    downloads.earlier, downloads.done = found.indexes, {task.task_id for task in found.done}
    task_ids = [task.task_id for task in found.awaited]
    async with task_group() as group:
        jobs = None
        if accepted is not None:
            output.notify(options, format_submitted(accepted))
            if accepted.job_id:
                cancel = not accepted.duplicate  # otherwise, another command waits for the job
                waiting = wait_for(
                    options,
                    client,
                    [accepted.job_id],
                    follow=True,
                    cancel=cancel,
                    submitted=submitted,
                    downloads=downloads,
                )
                jobs = group.create_task(waiting)
            else:
                task_ids.append(accepted.task_id)
        others = group.create_task(_follow(options, client, task_ids, downloads))
        for task in found.done:
            await downloads.fetch(task)
    downloads.finish()
    tasks, incomplete = others.result()
    raise_if_incomplete(incomplete)
    exit_if_failed([*tasks, *(jobs.result() if jobs else ())])


async def _update_last(options: GlobalOptions, client: AsyncClient, name: str, found: Comparison) -> None:
    """Without a new job, the name keeps its meaning. Let ``last`` mean the same, and say if these are other tasks."""
    originals = [task for task in found.earlier if task.job_id or task.array_index is None]
    newest = (originals or found.earlier)[-1]
    last.save_submission(client.place, newest.task_id, newest.request_id)
    wanted = [f"t{one.task_id}" for one in sorted(found.reused, key=lambda one: one.index or 0)]
    latest = selectors.get_id(await selectors.find_newest(client, name, newest.owner) or newest)
    meant = await resolve_ids(client, [latest], IdKind.TASKS) if len(found.earlier) <= MAX_REUSED else wanted
    work = {
        task.task_id: (
            task.state,
            task.args,
            task.surroundings_digest,
            _input_signature(task.files, task.inputs),
        )
        for task in found.earlier
    }
    if [*map(work.get, meant)] != [*map(work.get, wanted)]:
        output.notify(
            options,
            f"note: for `result`, --after and --in, {name} still means {newest.job_id or newest.task_id}, which has "
            f"other tasks or another order. To get a new job, run one task again: raftctl task purge {wanted[-1]}, "
            "and repeat the command",
        )


async def _follow(
    options: GlobalOptions, client: AsyncClient, task_ids: Sequence[str], downloads: Downloader
) -> tuple[list[Task], list[str]]:
    """Follow tasks that go on after Ctrl-C. Return the same as `print_as_completed`."""
    try:
        async with asyncio.timeout(options.explicit_timeout_s):
            return (
                await print_as_completed(options, client, task_ids, "", downloads) if task_ids else ([], [])
            )
    except TimeoutError:
        raise timeout_error(
            task_ids[0], options.explicit_timeout_s, others=len(task_ids) - 1, follows=False
        ) from None
    except asyncio.CancelledError:
        report_detached(options, task_ids)
        raise
