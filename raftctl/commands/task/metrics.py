"""Sorting and printing a job's metrics, for ``raftctl result``. Nothing here downloads or collects a result."""

import sys
from collections.abc import Sequence
from difflib import get_close_matches

from raftctl import views
from raftctl.base.hints import prog
from raftctl.base.text import join_names
from raftctl.cli import interrupts, output
from raftctl.cli.options import GlobalOptions
from raftctl.client.models import Task, TaskState
from raftctl.commands.waiting.bulk_read import format_subject
from raftctl.errors import UsageError
from raftctl.views.result_table import (
    MAX_METRICS,
    ResultTable,
    build_table,
    parse_metrics,
    read_last_line,
    sort_rows,
)

_MAX_LISTED_COLUMNS = 10


def sort_tasks(tasks: Sequence[Task], key: str) -> list[Task]:
    """Order tasks by a column of their table, descending if `key` starts with a minus sign.

    Raises:
        UsageError: there is no such column, although some tasks have succeeded.
    """
    table, name = build_table(tasks), key.removeprefix("-")
    columns = [*table.metrics.values(), *table.parameters, *filter(None, [table.version])]
    columns += views.data.RESULT_COLUMNS
    column = name if name in columns else table.metrics.get(name.removeprefix("result."))
    if column is None and any(task.state is TaskState.SUCCEEDED for task in tasks):
        hint = f"the columns are {join_names(columns, _MAX_LISTED_COLUMNS)}"
        if not table.metrics:
            hint = "print a JSON object of up to 4 KiB as the last line of stdout"
        elif similar := get_close_matches(name, columns, 1):
            hint = f"--sort {key.removesuffix(name)}{similar[0]}"
        raise UsageError(f"--sort: the results have no column {name!r}", hint)
    rows = [table.rows[task.task_id] | {"result": read_last_line(task) or ""} for task in tasks]
    tasks_by_id = {task.task_id: task for task in tasks}
    return [tasks_by_id[task_id] for task_id in sort_rows(rows, column or "", descending=name != key)]


def wants_table(options: GlobalOptions, tasks: Sequence[Task]) -> bool:
    """Return whether a terminal should show the tasks' metrics instead of their stdout."""
    is_for_reader = sys.stdout.isatty() and not options.for_scripts and options.output_file is None
    return is_for_reader and any(map(parse_metrics, tasks))


def print_metrics(options: GlobalOptions, tasks: Sequence[Task]) -> None:
    """Print the tasks' table for a terminal."""
    table = build_table(tasks)
    with interrupts.interruptible():
        output.show(views.result_text.format_results(table, output.stdout_width()))
    warn_omitted(options, tasks, table)
    if verbose := next((task for task in tasks if _has_more_than_metrics(task)), None):
        output.notify(options, f"for a task's whole output: {prog()} result {verbose.task_id}")
    if producer := next((task for task in tasks if task.output_files), None):
        output.notify(options, f"to download one task's files: {prog()} result {producer.task_id} --into DIR")


def _has_more_than_metrics(task: Task) -> bool:
    stdout = task.result.inline if task.result and task.state is TaskState.SUCCEEDED else None
    return bool(stdout and (b"\n" in stdout.strip() or not parse_metrics(task)))


def warn_omitted(options: GlobalOptions, tasks: Sequence[Task], table: ResultTable) -> None:
    """Report the metrics that exceed a limit."""
    if len(table.metrics) > MAX_METRICS:
        output.notify(options, f"note: showing {MAX_METRICS} of {len(table.metrics)} keys; -o json has all")
    if cut := [task for task in tasks if task.stdout_tail.rstrip()[-1:] == b"}" and not read_last_line(task)]:
        subject = format_subject([task.task_id for task in cut])
        output.notify(options, f"note: {subject} no metrics: the last line exceeds 4 KiB")
