"""Failed tasks are grouped by similar reasons.

Reasons are similar if they differ only in numbers, ids, paths and file names. Those are shown as ``…``.
"""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from raftctl.client.models import TaskState
from raftctl.views import failure_groups
from tests.raftctl.views.samples import make_task
from tests.support.reasons import exit_status_reason


def summarize_groups(*texts: str) -> list[tuple[int, str]]:
    """Return the size and the text of each group."""
    tasks = [make_task(number, TaskState.FAILED, reason=text) for number, text in enumerate(texts, start=1)]
    return [(len(group.tasks), group.reason) for group in failure_groups.group_failures(tasks)]


def test_largest_group_comes_first() -> None:
    reasons = ["ValueError: negative price", "KeyError: 'b'", "ValueError: negative price"]
    tasks = [make_task(number, TaskState.FAILED, reason=reason) for number, reason in enumerate(reasons, 1)]

    first, second = failure_groups.group_failures(tasks)
    assert first.reason == "ValueError: negative price"
    assert [member.task_id for member in first.tasks] == ["t1", "t3"]
    assert second.reason == "KeyError: 'b'"
    assert [member.task_id for member in second.tasks] == ["t2"]


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        (
            "ValueError: price -3.5 in row 12",
            "ValueError: price -7 in row 12",
            "ValueError: price … in row 12",
        ),
        ("no file '/data/a b.png'", "no file '/tmp/a b.png'", "no file '… b.png'"),
        ("cat: a.txt: No such file", "cat: b.parquet: No such file", "cat: …: No such file"),
        ("KeyError: 'user-17'", "KeyError: 'user-18'", "KeyError: '…'"),
        ("at 0x7f3a, node n3", "at 0x7f3b, node n4", "at …, node …"),
    ],
)
def test_reasons_differing_only_in_values_are_grouped(first: str, second: str, expected: str) -> None:
    assert summarize_groups(first, second) == [(2, expected)]


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("KeyError: 'name'", "KeyError: 'price'"),
        ("zlib.error: bad data", "struct.error: bad data"),
        ("requests.exceptions.Timeout: slow", "requests.exceptions.SSLError: slow"),
        ("killed by signal 9 (SIGKILL)", "killed by signal 11 (SIGSEGV)"),
    ],
)
def test_distinct_reasons_are_not_grouped(first: str, second: str) -> None:
    assert summarize_groups(first, second) == [(1, first), (1, second)]


def test_grouping_uses_only_first_line() -> None:
    assert summarize_groups("ValidationError: 1 error\nprice", "ValidationError: 1 error\nname") == [
        (2, "ValidationError: 1 error")
    ]


def test_tasks_are_grouped_by_exit_status() -> None:
    reasons = [exit_status_reason(status, f"boom at {row}") for row, status in enumerate((1, 1, 2, 3))]
    tasks = [
        replace(
            make_task(1, TaskState.FAILED),
            reason=reason.text,
            reason_code=reason.code,
            reason_fields=dict(reason.fields),
        )
        for reason in reasons
    ]
    summaries = [group.reason for group in failure_groups.group_failures(tasks)]
    # Exit status 1 is uninformative, so it is omitted.
    assert summaries == ["boom at …", "exit status 2: boom at 2", "exit status 3: boom at 3"]


@pytest.mark.parametrize("stderr", ["cat: data/a: No such file", "1"])
def test_short_reason_keeps_the_nodes_explanation(stderr: str) -> None:
    reason = exit_status_reason(1, stderr).with_note("the upload omits data/")
    task = make_task(1, TaskState.FAILED, reason=reason.text)
    task = replace(task, reason_code=reason.code, reason_fields=dict(reason.fields))
    assert failure_groups.shorten_reason(task) == f"{stderr}; the upload omits data/"
