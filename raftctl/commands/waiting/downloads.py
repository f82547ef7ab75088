"""Writes the files that tasks return to a directory, for ``run --out`` and ``result --into``."""

import asyncio
import os
import shlex
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from raftctl import views
from raftctl.base.text import count_of, printable
from raftctl.cli import output
from raftctl.cli.options import Invocation
from raftctl.client.async_client import AsyncClient
from raftctl.client.blobs.files import is_output
from raftctl.client.models import Task, TaskState
from raftctl.client.placeholders import fill, from_utf8
from raftctl.errors import CliError, system_error
from raftd.errors import RaftdError


class Downloads:
    """The files that one command writes. No file of a task replaces that of another task.

    Args:
        into: the directory; ``{}`` stands for the index or value of a task in its array, or for its id if it has none.
    """

    def __init__(self, asked: Invocation, client: AsyncClient, into: str) -> None:
        self._asked = asked
        self._client = client
        self._into = into
        self._writers: dict[Path, str] = {}
        self._fetched: list[Task] = []
        self._failures: list[CliError] = []

    def _directory(self, task: Task) -> Path:
        if task.array_index is None:
            return Path(self._into.replace("{}", task.task_id))
        return Path(from_utf8(fill(self._into, task.array_index, task.values)))

    def claim(self, task: Task, name: str) -> None:
        """Note that a task writes a file. Raises CliError if another task has returned a file for the same path."""
        if (other := self._writers.setdefault(self._directory(task) / name, task.task_id)) != task.task_id:
            apart = shlex.quote(os.path.join(self._into, "{}"))
            raise CliError(
                f"{other} and {task.task_id} have both returned {printable(name)}",
                f"raftctl result {task.job_id or f'{other},{task.task_id}'} --into {apart}, "
                "which makes a directory for each task",
            )

    async def save(self, task: Task, *, only_named: bool = False) -> list[Path]:
        """Write the files of a task that has succeeded, and return their paths.

        Args:
            only_named: refuse files that ``--out`` does not name. The node chooses the names, and could otherwise
                replace any file in the user's directory.
        """
        patterns = [fill(pattern, task.array_index, task.values) for pattern in task.outputs]

        def check(name: str) -> None:
            if only_named and not is_output(name, patterns):
                raise CliError(f"{task.task_id} has returned {printable(name)}, which --out does not name")
            self.claim(task, name)

        return await self._client.download_files(task, self._directory(task), check=check)

    async def fetch(self, task: Task) -> None:
        """Write the files of an ended task. If this fails, `finish` raises the error: other tasks still run."""
        if task.state is not TaskState.SUCCEEDED or not task.output_files:
            return
        again = (
            f"raftctl result {task.job_id or task.task_id} --into {shlex.quote(os.path.join(self._into, ''))}"
        )
        try:
            await self.save(task, only_named=True)
        except asyncio.CancelledError:
            output.say(self._asked, f"not all files were written; to get them: {again}")
            raise
        except OSError as error:
            self._failures.append(CliError(system_error(error), again))
        except RaftdError as error:
            self._failures.append(CliError(error.message, error.try_))
        else:
            self._fetched.append(task)
            return
        if task.job_id and len(self._failures) == 1:  # the job may run for hours
            output.say(self._asked, f"note: {self._failures[0].message}; the other tasks go on")

    def finish(self) -> None:
        """Say what `fetch` has written. Raises CliError if it could not write the files of a task."""
        if self._fetched:
            output.say(self._asked, self.summary(self._fetched))
        if self._failures:
            first, tasks = self._failures[0], count_of(len(self._failures), "task")
            raise CliError(f"files of {tasks} were not written: {first.message}", first.try_)

    def summary(self, tasks: Sequence[Task]) -> str:
        """Return how many files of these tasks were written, and where."""
        place = "this directory" if self._into == os.curdir else printable(self._into)
        counts = Counter(self._writers.values())  # an archive is one blob with many files
        return (
            f"wrote {views.tasks.output_files(tasks, sum(counts[one.task_id] for one in tasks))} to {place}"
        )
