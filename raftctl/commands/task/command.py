"""``raftctl task``: list, explain, wait for, retry and cancel tasks, and print their results and output."""

from __future__ import annotations

import asyncio
import pickle
import sys
import time
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, TypeVar

import typer

from raftctl.base.text import count_of, printable, to_json
from raftctl.cli import output
from raftctl.cli.ids import LAST, named_job, named_tasks, named_work
from raftctl.cli.options import Invocation, OutputFormat, invocation
from raftctl.cli.running import run
from raftctl.client.pickling import load_plain
from raftctl.commands.task.affected import cancel_all, cancel_everything, show_affected
from raftctl.commands.waiting.messages import submitted_text
from raftctl.errors import CliError, UsageError, naming_file
from raftd.errors import RaftdError

if TYPE_CHECKING:
    from raftctl.client.async_client import AsyncClient
    from raftctl.client.models import Accepted, Affected, Task, TaskState

T = TypeVar("T")

app = typer.Typer(
    add_completion=False, help="List, explain, wait for, retry and cancel tasks.", no_args_is_help=True
)

DEFAULT_LIMIT = 100
ALL = "all"

Ids = Annotated[list[str], typer.Argument(metavar="ID", help="Tasks: t17, t3-t9, last, or all of a job: j3.")]
Stale = Annotated[bool, typer.Option("--stale", help="Ask any node; the answer may be out of date.")]


@app.command("list")
def list_(
    ctx: typer.Context,
    state: Annotated[
        list[str] | None,
        typer.Option("--state", metavar="STATE", help="pending, running, succeeded, failed or cancelled."),
    ] = None,
    job: Annotated[str, typer.Option("--job", metavar="ID", help="Only the tasks of this job.")] = "",
    name: Annotated[str, typer.Option("--name", metavar="NAME", help="Only tasks with this name.")] = "",
    limit: Annotated[
        int | None,
        typer.Option("--limit", min=1, metavar="N", help="The newest N. [default: 100; all with -o or -q]"),
    ] = None,
    stale: Stale = False,
) -> None:
    """List the newest tasks, the latest at the end.

    With --state failed, each line has the reason.

    Examples:
      raftctl task list --state failed
      raftctl task list --job last --limit 20
    """
    asked = invocation(ctx)
    states = [_state(word) for text in state or () for word in text.split(",")]
    run(_list(asked, states, job, name, limit, stale=stale))


def _state(word: str) -> TaskState:
    from raftctl.client.models import TaskState

    known = [one for one in TaskState if one is not TaskState.UNKNOWN]
    if word not in known:
        raise UsageError(f"{word!r} is not a state of a task", f"one of: {', '.join(known)}")
    return TaskState(word)


async def _list(
    asked: Invocation, states: list[TaskState], job: str, name: str, limit: int | None, *, stale: bool
) -> None:
    from raftctl.cli.running import connect

    async with connect(asked) as client:
        job_id = await named_job(client, job) if job else ""
        find = partial(client.tasks, states=states, job_id=job_id, name=name, stale=stale)
        if asked.machine or asked.quiet:
            printer = _Printer(asked)
            if limit is None:
                async for task in find():
                    printer.add(task)
            else:
                for task in await _newest(find, limit):
                    printer.add(task)
            printer.end()
            return
        shown = limit or DEFAULT_LIMIT
        tasks = await _newest(find, shown + 1)
    if not tasks:
        output.say(asked, "no tasks (STALE: this node may not know the latest ones)" if stale else "no tasks")
        return
    _print_lines(tasks[-shown:], with_reasons=states in (["failed"], ["cancelled"]))
    if len(tasks) > shown:
        output.say(asked, f"there are older tasks: use --limit {shown * 10}, or -o json for all")


async def _newest(find: Callable[..., AsyncIterator[Task]], limit: int) -> list[Task]:
    """Return the newest tasks, the latest at the end. `find` is ``AsyncClient.tasks`` with the conditions."""
    return [task async for task in find(limit=limit, newest_first=True)][::-1]


def _print_lines(tasks: Sequence[Task], *, with_reasons: bool) -> None:
    from raftctl.client.models import now_ms
    from raftctl.views import failures, style
    from raftctl.views import tasks as view

    console, width, read = output.console(), output.width_for_lines(), tasks[0].read
    if with_reasons:
        if (stale := style.staleness(read)) is not None:
            console.print(stale)
        for line in failures.rows(tasks, width):
            console.print(line, soft_wrap=True)
        return
    console.print(view.header(read), soft_wrap=True)
    for task in tasks:
        console.print(view.line(task, now_ms(read), width), soft_wrap=True)


class _Printer:
    """Prints tasks one by one. The whole output is one JSON array or one name per line."""

    def __init__(self, asked: Invocation) -> None:
        self._format = OutputFormat.NAME if asked.quiet and not asked.machine else asked.format
        self._count = 0

    def add(self, task: Task) -> None:
        from raftctl.views import data

        if self._format is OutputFormat.NAME:
            output.write_data(task.task_id + "\n")
        else:
            output.write_data(("[\n" if self._count == 0 else ",\n") + to_json(data.task(task)))
        self._count += 1

    def end(self) -> None:
        if self._format is OutputFormat.JSON:
            output.write_data("\n]\n" if self._count else "[]\n")


@app.command()
def info(ctx: typer.Context, ids: Ids, stale: Stale = False) -> None:
    """Show tasks with their attempts and results.

    Examples:
      raftctl task info t17
      raftctl task info last -o json
    """
    run(_info(invocation(ctx), ids, stale=stale))


async def _info(asked: Invocation, words: list[str], *, stale: bool) -> None:
    from raftctl.cli.running import connect
    from raftctl.client.models import now_ms
    from raftctl.views import data
    from raftctl.views import tasks as view

    async with connect(asked) as client:
        tasks = [
            await client.task(task_id, stale=stale)
            for task_id in await named_tasks(client, words, stale=stale)
        ]
    output.emit(
        asked,
        _one_or_all([data.task(task) for task in tasks]),
        [task.task_id for task in tasks],
        lambda: view.below_each_other([view.detail(task, now_ms(task.read)) for task in tasks]),
    )


def _one_or_all(values: list[T]) -> T | list[T]:
    """Return the list, or its only value. So ``-o json`` prints one task as an object, and several as a list."""
    return values[0] if len(values) == 1 else values


@app.command()
def wait(ctx: typer.Context, ids: Ids) -> None:
    """Wait until tasks have ended.

    Exits with code 5 if one has not succeeded, and with 124 after --timeout.

    Examples:
      raftctl task wait last
      raftctl task wait t3-t9 --timeout 10m
    """
    from raftctl.commands.waiting.wait import wait_for

    wait_for(invocation(ctx), ids)


@app.command()
def result(
    ctx: typer.Context,
    ids: Ids,
    into: Annotated[
        str,
        typer.Option("--into", metavar="DIR", help="Write the files of `submit --out` to this directory."),
    ] = "",
) -> None:
    """Print the results of tasks, or write their output files.

    With -o FILE, write the result of one task to a file.

    Examples:
      raftctl task result t17
      raftctl task result last -o result.bin
      raftctl task result j3 --into frames
    """
    asked = invocation(ctx)
    if into:
        run(_save_outputs(asked, ids, into))
        return
    results = run(_results(asked, ids))
    if asked.machine:
        from raftctl.client.models import TaskResult
        from raftctl.views import data

        values = [
            {"task_id": task_id, "result": data.result(TaskResult(inline=content, blob=None))}
            for task_id, content in results.items()
        ]
        output.emit(asked, _one_or_all(values), results, lambda: "")
    elif asked.output_file is not None:
        if len(results) > 1:
            raise UsageError(
                f"-o {asked.output_file} can hold the result of one task, not of {len(results)}",
                f"raftctl task result {next(iter(results))} -o {asked.output_file}",
            )
        [content] = results.values()
        with naming_file(asked.output_file):
            if not _wrote_tile(content, asked.output_file):
                asked.output_file.write_bytes(content)
        output.say(asked, f"wrote {asked.output_file.stat().st_size} bytes to {asked.output_file}")
    else:
        for task_id, content in results.items():
            _print_result(task_id, content)


def _wrote_tile(content: bytes, file: Path) -> bool:
    """If the result is a tile of a picture, and the file is a .png or .exr, write it as a picture and return True."""
    from raftctl.commands.render.picture import MAGIC, SUFFIXES, Picture, read_tile, write_picture

    if not content.startswith(MAGIC) or file.suffix.lower() not in SUFFIXES:
        return False
    tile = read_tile(content)
    write_picture(Picture(tile.width, tile.height, tile.pixels), file)
    return True


def _print_result(task_id: str, content: bytes) -> None:
    if sys.stdout.isatty() and content.startswith(pickle.PROTO):
        # The result of a Python function. Other programs get the pickled bytes.
        try:
            output.write_data(printable(repr(load_plain(content))) + "\n")
        except Exception as error:
            raise CliError(
                f"the result of {task_id} is a Python object, which only Python can show",
                f"in Python: pickle.loads(raftctl.Client().result({task_id!r}))",
            ) from error
        return
    if sys.stdout.isatty() and b"\0" in content:
        raise CliError(
            f"the result of {task_id} is binary ({len(content)} bytes), which a terminal cannot show",
            "-o FILE",
        )
    output.write_output(content)
    if sys.stdout.isatty() and content and not content.endswith(b"\n"):
        output.write_data("\n")


async def _save_outputs(asked: Invocation, words: list[str], into: str) -> None:
    from raftctl.cli.running import connect
    from raftctl.commands.submit.files import save_outputs, without_outputs
    from raftctl.views import tasks as view

    async with connect(asked) as client:
        tasks = await _ended(client, words)
        written = await save_outputs(client, tasks, into)
    output.emit(
        asked,
        _one_or_all([{"task_id": task_id, "files": paths} for task_id, paths in written.items()]),
        [path for paths in written.values() for path in paths],
        lambda: f"wrote {view.output_files(tasks)} to {printable(into)}",
    )
    if others := [task for task in tasks if task.state != "succeeded"]:
        raise without_outputs(others)


async def _ended(client: AsyncClient, words: list[str]) -> list[Task]:
    """Return the tasks that these words name. Raise CliError if one has not ended."""
    tasks = [await client.task(task_id) for task_id in await named_tasks(client, words)]
    for task in tasks:
        if not task.state.terminal:
            raise CliError(
                f"{task.task_id} has no result yet: it is {task.state}", f"raftctl task wait {task.task_id}"
            )
    return tasks


async def _results(asked: Invocation, words: list[str]) -> dict[str, bytes]:
    from raftctl.cli.running import connect

    async with connect(asked) as client:
        return {task.task_id: await client.result(task) for task in await _ended(client, words)}


@app.command()
def explain(ctx: typer.Context, ids: Ids, stale: Stale = False) -> None:
    """Explain why tasks do not run, and which nodes could run them.

    Examples:
      raftctl task explain last
      raftctl task explain t3-t5
    """
    run(_explain(invocation(ctx), ids, stale=stale))


async def _explain(asked: Invocation, words: list[str], *, stale: bool) -> None:
    from raftctl.cli.running import connect
    from raftctl.views import data
    from raftctl.views import tasks as view

    async with connect(asked) as client:
        found = [
            await client.explain(task_id, stale=stale)
            for task_id in await named_tasks(client, words, stale=stale)
        ]
    output.emit(
        asked,
        _one_or_all([data.explanation(one) for one in found]),
        dict.fromkeys(node.node for one in found for node in one.nodes if node.available),
        lambda: view.below_each_other([view.explanation(one) for one in found]),
        brief=lambda: "\n".join(one.summary for one in found),
    )


@app.command()
def retry(
    ctx: typer.Context,
    ids: Ids,
    failed: Annotated[
        bool, typer.Option("--failed", help="Of a job, only the tasks that failed or were cancelled.")
    ] = False,
) -> None:
    """Submit ended tasks again.

    Each task becomes a new task. The tasks of a job become one new job, with the same array indexes. They get the same
    input files and environment as before. If you have changed a file that you sent with --in, submit again instead.

    Examples:
      raftctl task retry t17
      raftctl task retry j1 --failed && raftctl task wait last
    """
    run(_retry(invocation(ctx), ids, failed_only=failed))


async def _retry(asked: Invocation, words: list[str], *, failed_only: bool) -> None:
    from raftctl.cli.running import connect
    from raftctl.views import data

    accepted: list[tuple[str, Accepted]] = []
    failure: RaftdError | asyncio.CancelledError | None = None
    async with connect(asked) as client:
        # Retrying both a job and an earlier retry of one of its tasks would run this task twice.
        ids = await named_work(client, words, with_retries=False)
        if failed_only and (tasks := [ident for ident in ids if not ident.startswith("j")]):
            raise UsageError(
                f"--failed is for jobs, and {tasks[0]} is a task", "raftctl task retry j1 --failed"
            )
        try:
            for ident in ids:
                accepted += [(ident, await client.retry(ident, failed_only=failed_only))]
        except (RaftdError, asyncio.CancelledError) as error:
            if not accepted:
                raise
            failure = error  # first print the new ids, so that the user does not submit these tasks twice
    output.emit(
        asked,
        _one_or_all([data.accepted(one) | {"retry_of": ident} for ident, one in accepted]),
        [one.job_id or one.task_id for _, one in accepted],
        lambda: "\n".join(f"{submitted_text(one)}; {ident} again" for ident, one in accepted),
    )
    if failure is not None:
        raise failure


@app.command()
def purge(
    ctx: typer.Context,
    ids: Annotated[
        list[str] | None, typer.Argument(metavar="ID", help="Ended tasks or jobs: t17, t3-t9, last, j3.")
    ] = None,
    older_than: Annotated[
        str | None,
        typer.Option("--older-than", metavar="1h", help="All tasks that ended longer ago than this."),
    ] = None,
    state: Annotated[
        list[str] | None,
        typer.Option("--state", metavar="STATE", help="Only tasks that succeeded, failed or were cancelled."),
    ] = None,
) -> None:
    """Delete the records of ended tasks.

    Examples:
      raftctl task purge t3-t9
      raftctl task purge --older-than 1h --state succeeded
    """
    from raftctl.base.durations import parse_duration_ms

    if bool(ids) == (older_than is not None):
        raise UsageError("give either task ids or --older-than", "raftctl task purge --older-than 1h")
    states = [_state(word) for text in state or () for word in text.split(",")]
    age_ms = None if older_than is None else parse_duration_ms(older_than)
    run(_purge(invocation(ctx), ids or [], age_ms, states))


async def _purge(asked: Invocation, words: list[str], age_ms: int | None, states: list[TaskState]) -> None:
    from raftctl.cli.running import connect

    count = 0
    refused: list[tuple[str, Exception]] = []
    began_s = time.monotonic()
    async with connect(asked) as client:
        ids = await named_work(client, words)
        while True:
            # Leave out tasks that have ended since the command began. Otherwise, the loop might never end.
            meanwhile_ms = round((time.monotonic() - began_s) * 1000)
            older_than_ms = None if age_ms is None else age_ms + meanwhile_ms
            purged = await client.purge(*ids, older_than_ms=older_than_ms, states=states)
            count += purged.count
            refused += purged.refused
            if ids or not purged.count:
                break
    output.emit(
        asked,
        {"purged": count, "refused": [{"id": ident, "error": str(error)} for ident, error in refused]},
        [],
        lambda: f"deleted {count_of(count, 'record')}",
    )
    if refused:
        ident, error = refused[0]
        raise error if isinstance(error, RaftdError) else CliError(f"{ident}: {error}")


@app.command()
def logs(
    ctx: typer.Context,
    ids: Annotated[
        list[str] | None,
        typer.Argument(metavar="ID", help="Tasks: t17, t3-t9, or all of a job: j3. [default: last]"),
    ] = None,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Continue until the task ends.")] = False,
    attempt: Annotated[
        int, typer.Option("--attempt", metavar="N", min=0, help="Number of the attempt; 0: the last one.")
    ] = 0,
    tail: Annotated[
        int | None,
        typer.Option("--tail", "-n", metavar="N", min=0, help="Only the last N lines of each task."),
    ] = None,
    failed: Annotated[
        bool, typer.Option("--failed", help="Only tasks that failed, each with its reason.")
    ] = False,
) -> None:
    """Print what tasks wrote to stdout and stderr.

    Examples:
      raftctl logs t17
      raftctl logs -f last
      raftctl logs j3 --failed --tail 10
    """
    if failed and (follow or attempt):
        raise UsageError(
            "--failed cannot be combined with --follow or --attempt", "raftctl logs last --failed"
        )
    run(_logs(invocation(ctx), ids or [LAST], attempt, tail, follow=follow, failed=failed))


async def _logs(
    asked: Invocation, words: list[str], attempt: int, tail: int | None, *, follow: bool, failed: bool
) -> None:
    from raftctl.cli.running import connect, stop_when_stdout_closes
    from raftctl.commands.waiting.following import follow_several
    from raftctl.commands.waiting.printing import print_output, print_several

    async with connect(asked) as client, stop_when_stdout_closes():
        ids = await named_work(client, words)
        if follow:
            await follow_several(asked, client, await named_tasks(client, ids), attempt, tail)
        elif failed or len(ids) > 1 or ids[0].startswith("j"):
            await print_several(asked, client, ids, attempt, tail, failed_only=failed)
        else:
            await print_output(asked, client, ids[0], attempt, tail=tail)


@app.command()
def cancel(
    ctx: typer.Context,
    ids: Annotated[
        list[str] | None, typer.Argument(metavar="ID", help="Tasks and jobs: t17, t3-t9, j3, last, or all.")
    ] = None,
    mine: Annotated[bool, typer.Option("--mine", help="Cancel everything that you have submitted.")] = False,
    all_: Annotated[bool, typer.Option("--all", help="Cancel all tasks and jobs.")] = False,
) -> None:
    """Cancel tasks and jobs.

    Running tasks get SIGTERM, and SIGKILL if they do not end.

    Examples:
      raftctl task cancel last
      raftctl task cancel t3-t9 j1
      raftctl task cancel --mine
    """
    if mine + all_ + bool(ids) != 1:
        raise UsageError(
            "name the tasks and jobs, or use either --mine or --all",
            "raftctl task cancel last, or raftctl task cancel --mine",
        )
    if mine or all_ or ids == [ALL]:
        run(cancel_everything(invocation(ctx), mine=mine))
    else:
        run(cancel_all(invocation(ctx), ids or [], named_work))


@app.command(context_settings={"ignore_unknown_options": True})  # a negative N looks like an option
def priority(
    ctx: typer.Context,
    ids: Ids,
    number: Annotated[int, typer.Argument(metavar="N", help="Tasks with a higher priority start first.")],
) -> None:
    """Change the priority of tasks and jobs that have not ended.

    Running tasks continue. Their new priority counts if they run again.

    Examples:
      raftctl task priority t17 j3 10
      raftctl task priority last 100
    """
    for one in ids:
        if one.startswith("-"):
            raise UsageError(f"no such option: {one}", "raftctl task priority --help")
    run(_priority(invocation(ctx), ids, number))


async def _priority(asked: Invocation, ids: list[str], number: int) -> None:
    from raftctl.cli.running import connect

    def line(reply: Affected) -> str:
        if reply.id.startswith("j"):
            return f"{reply.id}: {count_of(reply.count, 'task')} changed to priority {number}"
        return f"{reply.id} has priority {number}"

    async with connect(asked) as client:
        replies = await client.set_priority(*await named_work(client, ids), priority=number)
        show_affected(asked, replies, "changed_count", line)
